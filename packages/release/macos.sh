#!/usr/bin/env bash
# Cross-compiles and links the binary for macOS on Apple silicon. Called by build.sh.
# usage: packages/release/macos.sh PROFILE      Needs cargo-zigbuild and Zig on the PATH.
set -euo pipefail
cd "$(dirname "$0")/../.."
profile=${1:?usage: packages/release/macos.sh PROFILE}
target=aarch64-apple-darwin
stubs=$(realpath -m "${CARGO_TARGET_DIR:-target}/macos-frameworks")

rustup target add "$target"
packages/release/framework_stubs.py "$stubs"
cargo-zigbuild rustc --locked --bin kelson --target "$target" --profile "$profile" -- \
    -C strip=symbols -L "framework=$stubs"
