#!/usr/bin/env bash
# Builds the wheel with the program in it.
# usage: packages/python/build.sh [PROGRAM [DIRECTORY]]
#        default: target/dist/kelson, as `cargo build --profile dist` leaves it, and packages/python/dist
# Needs Python 3.15 with pip, and binutils. The wheel is for the program's architecture, and for the C library that it needs at least, or any.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
program=$(realpath "${1:-$here/../../target/dist/kelson}")
mkdir -p "${2:-$here/dist}"
out=$(realpath "${2:-$here/dist}")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

cp -r "$here"/{pyproject.toml,README.md,src} "$scratch"
cp "$here/../../LICENSE" "$scratch"
notices=$(dirname "$program")/THIRD-PARTY-LICENSES
[ ! -e "$notices" ] || cp "$notices" "$scratch"
install -D -m 755 "$program" "$scratch/src/kelson/bin/kelson"
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml" | head -1)
sed -i "s/^version = .*/version = \"$version\"/" "$scratch/pyproject.toml"
sed -i 's/^license = .*/&\nlicense-files = ["*LICENSE*"]/' "$scratch/pyproject.toml"

# The Mach-O magic number and the CPU type of arm64.
if [ "$(od -An -N8 -tx1 "$program" | tr -d ' \n')" = cffaedfe0c000001 ]; then
  platform=macosx_15_0_arm64
else
  [[ $(readelf --section-headers --wide "$program") != *" .symtab "* ]] || strip "$scratch/src/kelson/bin/kelson"
  case $(readelf --file-header "$program") in
  *X86-64*) architecture=x86_64 ;;
  *AArch64*) architecture=aarch64 ;;
  *) echo "no name for the architecture of $program" >&2 && exit 1 ;;
  esac
  libc=$(readelf --version-info "$program" | grep -o 'GLIBC_2\.[0-9]*' | sort -uV | tail -1 || true)
  libc=${libc#GLIBC_}
  # Without a C library it runs on all systems.
  platform=manylinux_2_17_$architecture.musllinux_1_1_$architecture
  [ -z "$libc" ] || platform=manylinux_${libc/./_}_$architecture
fi
python3 -m venv "$scratch/tools"
"$scratch/tools/bin/pip" install --quiet --disable-pip-version-check wheel
"$scratch/tools/bin/pip" wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$scratch/dist" "$scratch"
"$scratch/tools/bin/wheel" tags --remove --platform-tag "$platform" "$scratch"/dist/*.whl >/dev/null
cd "$scratch/dist"
mv ./*.whl "$out"
