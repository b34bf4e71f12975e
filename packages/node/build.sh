#!/usr/bin/env bash
# Builds the npm package with the program in it.
# usage: packages/node/build.sh [PROGRAM [DIRECTORY]]
#        default: target/dist/kelson, as `cargo build --profile dist` leaves it, and packages/node/dist
# Needs npm and binutils. The package is for the program's architecture, which its file's name says, and for the C library that it needs at least, or any.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
program=$(realpath "${1:-$here/../../target/dist/kelson}")
mkdir -p "${2:-$here/dist}"
out=$(realpath "${2:-$here/dist}")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

cp -r "$here"/{package.json,README.md,index.js,index.d.ts,lib} "$scratch"
cp "$here/../../LICENSE" "$scratch"
notices=$(dirname "$program")/THIRD-PARTY-LICENSES
[ ! -e "$notices" ] || cp "$notices" "$scratch"
install -D -m 755 "$program" "$scratch/bin/kelson"
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml" | head -1)
# The Mach-O magic number and the CPU type of arm64.
if [ "$(od -An -N8 -tx1 "$program" | tr -d ' \n')" = cffaedfe0c000001 ]; then
  os=darwin cpu=arm64
else
  os=linux
  [[ $(readelf --section-headers --wide "$program") != *" .symtab "* ]] || strip "$scratch/bin/kelson"
  case $(readelf --file-header "$program") in
  *X86-64*) cpu=x64 ;;
  *AArch64*) cpu=arm64 ;;
  *) echo "no name for the architecture of $program" >&2 && exit 1 ;;
  esac
fi
cd "$scratch"
npm pkg delete os
npm pkg set "version=$version" "os[]=$os" "cpu[]=$cpu" bin.kelson=bin/kelson bin.etcd=bin/kelson bin.etcdctl=bin/kelson bin.etcdutl=bin/kelson
npm pkg delete scripts devDependencies
npm pack --silent --pack-destination "$scratch" >/dev/null
mv "kelson-$version.tgz" "$out/kelson-$version-$os-$cpu.tgz"
