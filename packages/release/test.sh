#!/usr/bin/env bash
# Tries what packages/release/build.sh has made: checksums, the programs for both architectures, manual page and completions, and each package, installed
# by its own package manager into a clean directory.
# usage: packages/release/test.sh [MEGABYTES]     which each program may have; default 45, and one of `build.sh --profile release` needs 55
# The program for arm64 runs in qemu-aarch64-static, of Debian's package qemu-user-static. The image needs root. What a machine lacks is left out, with a line
# that says so.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
out=$here/dist
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml" | head -1)
megabytes=${1:-45}
export here out version megabytes
scratch=$(mktemp -d)
trap 'chmod -R u+w "$scratch"; rm -rf "$scratch"' EXIT
failed=0

check() { # check NAME FUNCTION [ARGUMENT...]: in a directory and a shell of its own; shows what was said if it fails
  local name=$1 directory
  shift
  directory=$(mktemp -d -p "$scratch")
  if (cd "$directory" && bash -euo pipefail -c '"$@"' check "$@") >"$directory.log" 2>&1; then
    echo "ok $name"
  else
    echo "FAILED $name"
    cat "$directory.log"
    failed=1
  fi
}

have() {
  command -v "$1" >/dev/null || { echo "left out: $1 is not installed" && return 1; }
}

checksums() {
  cd "$out"
  sha256sum --check --strict SHA256SUMS
}

program() { # program ARCHITECTURE [EMULATOR]: static, and three members that answer
  tar -xzf "$out/kelson-$version-linux-$1.tar.gz" --strip-components=1
  if readelf --program-headers kelson | grep INTERP; then exit 1; fi
  ${2:-} ./kelson dev --members 3 >endpoint &
  members=$!
  trap 'kill $members' EXIT
  for _ in $(seq 600); do [ -s endpoint ] && break || sleep 0.1; done
  endpoint=$(sed 's/.*"endpoint":"\([^"]*\)".*/\1/' endpoint)
  ${2:-} ./kelson ctl --endpoints "$endpoint" put greeting hello
  [ "$(${2:-} ./kelson ctl --endpoints "$endpoint" get greeting --print-value-only)" = hello ]
  ${2:-} ./kelson ctl --endpoints "$endpoint" snapshot save a.db
  ${2:-} ./kelson utl snapshot status a.db
}

harness() { # Static, finds kelson on PATH, and writes its report below the working directory.
  tar -xzf "$out/kelson-jepsen-$version-linux-amd64.tar.gz" --strip-components=1
  tar -xzf "$out/kelson-$version-linux-amd64.tar.gz"
  if readelf --program-headers jepsen | grep INTERP; then exit 1; fi
  PATH=$PWD/kelson-$version-linux-amd64:$PATH ./jepsen run --workload register --time 5s
  ls runs/register-*/report.html
}

small() { # small ARCHITECTURE
  tar -xzf "$out/kelson-$version-linux-$1.tar.gz" --strip-components=1
  bytes=$(stat --format=%s kelson)
  echo "the program for $1 has $bytes bytes, more than $megabytes MB"
  [ "$bytes" -le "${megabytes}000000" ]
}

licenses() { # Every artifact has kelson's licence, and those with a binary have the notices of all its crates.
  for file in "$out"/*.{tar.gz,tgz,whl,jar}; do
    name=$(basename "$file")
    mkdir "$name"
    case $name in
    *.whl | *.jar) python3 -m zipfile --extract "$file" "$name" ;;
    *) tar -C "$name" -xzf "$file" ;;
    esac
    if [[ $name = *-image.tar.gz ]]; then
      for blob in "$name"/blobs/sha256/*; do [ "$(head -c1 "$blob")" = '{' ] || tar -C "$name" -xf "$blob"; done
      grep 'snapshot.debian.org/package/busybox/[0-9]' "$name/usr/share/doc/busybox-static/SOURCE"
      grep -q 'GNU GENERAL PUBLIC LICENSE' "$name/usr/share/common-licenses/GPL-2"
    fi
    cmp "$(find "$name" -name LICENSE)" "$here/../../LICENSE"
    case $name in *.jar | *-chart.tgz) continue ;; esac
    notices=$(find "$name" -name THIRD-PARTY-LICENSES)
    grep -q 'SIL OPEN FONT LICENSE' "$notices"
    python3 -c 'import json, sys
notices = open(sys.argv[1]).read()
crates = [crate for file in sys.argv[2:] for crate in json.load(open(file))["components"] if "hashes" in crate]
missing = [crate["purl"] for crate in crates if "\n{name} {version} (".format(**crate) not in notices]
assert crates and not missing, missing' "$notices" "$out"/*.cdx.json
  done
}

manual() {
  tar -xzf "$out/kelson-$version-linux-amd64.tar.gz" --strip-components=1
  [ -z "$(groff -man -Tutf8 -ww share/man/man1/kelson.1 2>&1 >page)" ]
  grep -e --listen-client-urls page
  # As a shell asks for what may follow.
  for line in "kelson --listen-cl" "kelson backup li" "etcd --data-d" "etcdctl endpoint he" "etcdutl snapshot sta"; do
    PATH=$PWD:$PATH bash -c '
      source "share/bash-completion/completions/${1%% *}"
      COMP_WORDS=($1) COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
      $(complete -p "${1%% *}" | sed "s/.*-F \([^ ]*\).*/\1/")
      [[ ${COMPREPLY[0]} = "${COMP_WORDS[COMP_CWORD]}"* ]]' complete "$line"
  done
}

wheel() {
  python3 -m venv tools
  tools/bin/pip install --quiet --no-index "$out/kelson-$version"-*_x86_64.whl
  tools/bin/etcdctl version
  tools/bin/etcdutl version
  tools/bin/etcd --version
  tools/bin/python -c 'import subprocess
from kelson import Cluster
with Cluster(members=3) as cluster:
    subprocess.run(["tools/bin/etcdctl", "--endpoints", cluster.endpoints[0], "put", "a", "1"], check=True)'
}

npm_package() {
  npm install --silent --no-audit --no-fund "$out/kelson-$version-linux-x64.tgz"
  npx etcdctl version
  node -e 'require("kelson").start({ members: 3 }).then((cluster) => {
    require("child_process").execFileSync("npx", ["etcdctl", "--endpoints", cluster.endpoints[0], "put", "a", "1"]);
    return cluster.stop();
  })'
}

go_module() {
  export GOPROXY="file://$out/go" GONOSUMDB=kelson.invalid GOMODCACHE=$PWD/cache GOFLAGS=-mod=mod
  go mod init greeting
  go get "kelson.invalid/kelson@v$version"
  cat >greeting_test.go <<'END'
package greeting

import (
	"os"
	"os/exec"
	"testing"

	"kelson.invalid/kelson"
)

func TestPut(t *testing.T) {
	endpoint := kelson.Start(t, kelson.Config{Members: 3}).Endpoints()[0]
	if output, err := exec.Command(os.Getenv("KELSON"), "ctl", "--endpoints", endpoint, "put", "a", "1").CombinedOutput(); err != nil {
		t.Fatal(err, string(output))
	}
}
END
  go test ./...
}

jar() {
  maven="mvn --quiet --batch-mode -Dmaven.repo.local=$PWD/repository"
  $maven org.apache.maven.plugins:maven-install-plugin:3.1.4:install-file -Dfile="$out/kelson-launcher-$version.jar"
  mkdir -p src/main/java
  cat >pom.xml <<END
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>greeting</groupId><artifactId>greeting</artifactId><version>1</version>
  <properties><maven.compiler.release>25</maven.compiler.release></properties>
  <dependencies><dependency><groupId>kelson</groupId><artifactId>kelson-launcher</artifactId><version>$version</version></dependency></dependencies>
</project>
END
  cat >src/main/java/Greeting.java <<'END'
public class Greeting {
    public static void main(String[] arguments) throws Exception {
        try (var cluster = kelson.Etcd.builder().withNodes(3).build()) {
            cluster.start();
            var endpoint = cluster.clientEndpoints().get(0).toString();
            var put = new ProcessBuilder(System.getenv("KELSON"), "ctl", "--endpoints", endpoint, "put", "a", "1");
            if (put.inheritIO().start().waitFor() != 0) throw new IllegalStateException("the put failed");
        }
    }
}
END
  $maven compile
  java -cp "target/classes:$out/kelson-launcher-$version.jar" Greeting
}

image() {
  for archive in "$out/kelson-$version"-linux-*.tar.gz; do tar -xzf "$archive"; done
  "$here/../image/test.sh" ./*/kelson
  # That test has rebuilt the image, so check that the archive holds the same one.
  mkdir shipped
  tar -C shipped -xzf "$out/kelson-$version-image.tar.gz"
  diff -r shipped "$here/../image/dist"
}

chart() {
  python3 -m venv tools
  tools/bin/pip install --quiet helm-python-sdk==0.2.2
  tools/bin/python -c 'import helm_python, sys
with helm_python.Chart.load(sys.argv[1]) as chart:
    print(*chart.render({}, name="test", namespace="default").values())' "$out/kelson-$version-chart.tgz" >objects
  grep "image: .*kelson:$version-bitnami" objects
}

macos() { # The binary cannot run here. Checks its format, and that both packages contain it.
  tar -xzf "$out/kelson-$version-darwin-arm64.tar.gz" --strip-components=1
  [ "$(od -An -N8 -tx1 kelson | tr -d ' \n')" = cffaedfe0c000001 ]
  tar -xzf "$out/kelson-$version-darwin-arm64.tgz"
  cmp kelson package/bin/kelson
  python3 -m zipfile --extract "$out/kelson-$version"-*-macosx_*_arm64.whl wheel
  cmp kelson wheel/kelson/bin/kelson
}

export -f macos licenses checksums program harness small manual wheel npm_package go_module jar image chart
check checksums checksums
check licences licenses
check "program for x86-64" program amd64
check "size for x86-64" small amd64
check "fault harness" harness
if ! [ -e "$out/kelson-$version-linux-arm64.tar.gz" ]; then
  echo "left out: arm64 and macOS, for which nothing was built"
else
  check "contents of the macOS packages" macos
  check "size for arm64" small arm64
  if have qemu-aarch64-static; then check "program for arm64" program arm64 qemu-aarch64-static; fi
fi
if have groff; then check "manual page and completions" manual; fi
tar -C "$scratch" -xzf "$out/kelson-$version-linux-amd64.tar.gz"
export KELSON=
if have python3; then check "package for Python" wheel; fi
if have python3; then check "Helm chart" chart; fi
if have npm; then check "package for Node" npm_package; fi
export KELSON=$scratch/kelson-$version-linux-amd64/kelson
if have go; then check "package for Go" go_module; fi
if have mvn; then check "package for Java" jar; fi
if [ "$(id -u)" = 0 ]; then check image image; else echo "left out: the image, which only root can run"; fi
exit $failed
