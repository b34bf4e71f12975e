#!/usr/bin/env bash
# Runs etcd's robustness validators against a binary. See README.md.
#
# usage: tests/external/robustness/run.sh BINARY [TEST_FLAG...]
set -euo pipefail
binary=$(realpath -e "${1:?usage: tests/external/robustness/run.sh BINARY [TEST_FLAG...]}")
cd "$(dirname "$0")"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

CGO_ENABLED=0 go test -c -o "$scratch/test"
certificates=$(go list -m -f '{{.Dir}}' go.etcd.io/etcd/tests/v3)/fixtures
cp "$binary" "$scratch/etcd"
cd "$scratch"
# etcd's framework uses fixed ports. The PID namespace ends any member that a failed test leaves.
namespaces=(setpriv --pdeathsig KILL unshare --net --pid --fork --kill-child --mount-proc)
if [ "$(id -u)" != 0 ]; then namespaces+=(--map-root-user); fi
TMPDIR=$scratch "${namespaces[@]}" sh -c 'ip link set lo up && "$@"' sh \
    ./test -test.v -test.timeout=2h -bin-dir="$scratch" -cert-dir="$certificates" "${@:2}"
