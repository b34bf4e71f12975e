#!/usr/bin/env bash
# Writes the man page and the completions for all four names of the binary. Called by build.sh.
# usage: packages/release/share.sh BINARY DIRECTORY     The directory is laid out like /usr/share.
set -euo pipefail
binary=${1:?usage: packages/release/share.sh BINARY DIRECTORY}
share=${2:?usage: packages/release/share.sh BINARY DIRECTORY}

script() { # script NAME SHELL
    case $1 in
        kelson | etcd) "$binary" completion "$2" | sed "s/kelson/$1/g" ;;
        *) "$binary" "${1#etcd}" completion "$2" ;;
    esac
}

mkdir -p "$share"/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
"$binary" man >"$share/man/man1/kelson.1"
echo '.so man1/kelson.1' >"$share/man/man1/etcd.1"
for name in kelson etcd etcdctl etcdutl; do
    script "$name" bash >"$share/bash-completion/completions/$name"
    script "$name" zsh >"$share/zsh/site-functions/_$name"
    script "$name" fish >"$share/fish/vendor_completions.d/$name.fish"
done
