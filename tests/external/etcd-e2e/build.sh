#!/usr/bin/env bash
# Builds the end-to-end tests of etcd's own repository, `tests/e2e` and `tests/common`, from its published Go modules. The module of the tests
# has `replace` lines to folders beside it that the module does not contain; without them Go takes the published modules of the same release.
#
# usage: tests/external/etcd-e2e/build.sh [DIR]     programs and certificates go to DIR (default ~/.cache/kelson-etcd-e2e); what is there already is kept
# Needs Go 1.27. Some minutes and 1 GB of build cache the first time.
set -euo pipefail
release=3.7.5
out=${1:-$HOME/.cache/kelson-etcd-e2e}/$release
if [ -f "$out/complete" ]; then
  echo "$out"
  exit
fi

mkdir -p "$out"
cd "$out"
export CGO_ENABLED=0 GOFLAGS="-mod=mod -buildvcs=false -p=2"
fetched() { # fetched MODULE: its folder in Go's cache
  go mod download -json "$1@v$release" | sed -n 's/^\t"Dir": "\(.*\)",$/\1/p'
}
rm -rf module
cp -R "$(fetched go.etcd.io/etcd/tests/v3)" module
cp "$(fetched go.etcd.io/etcd/v3)/etcd.conf.yml.sample" .
chmod -R u+w module etcd.conf.yml.sample
sed -i -e '/^replace (/,/^)/d' -e '/^toolchain /d' module/go.mod
for suite in common e2e; do
  (cd module && nice -n 10 go test -tags e2e -c -o "../$suite.test" "./$suite") >&2
done
touch complete
echo "$out"
