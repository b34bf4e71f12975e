#!/usr/bin/env bash
# Tests a host with its own rustls provider, in a crate outside the checkout.
# Each provider changes rustls's features, and so needs its own build of kelson.
# usage: tests/host/tls-host/run.sh [ring] [aws-lc-rs]      default: both
# environment: DEPENDENCY, kelson's source in Cargo's syntax, such as 'git = "URL"' (default: this checkout)
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../../.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}/tls-host
mkdir -p "$target"
target=$(cd "$target" && pwd)
dependency=${DEPENDENCY:-"path = \"$root\""}

crate=$(mktemp -d)
trap 'rm -rf "$crate"' EXIT
cp -R "$here/src" "$root/Cargo.lock" "$root/rust-toolchain.toml" "$crate"
{
  grep -v '^kelson = ' "$here/Cargo.toml"
  printf '\n[dependencies.kelson]\n%s\n' "$dependency"
} >"$crate/Cargo.toml"
cd "$crate"

status=0
[ $# -gt 0 ] || set -- ring aws-lc-rs
for provider in "$@"; do
  cargo build --features "$provider" --target-dir "$target"
  for scenario in host-first member-first no-default unusable-default; do
    if "$target/debug/tls-host" "$scenario"; then
      echo "ok $provider $scenario"
    else
      echo "FAIL $provider $scenario"
      status=1
    fi
  done
done
exit "$status"
