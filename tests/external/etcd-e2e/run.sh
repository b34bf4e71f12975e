#!/usr/bin/env bash
# Runs the end-to-end tests of etcd's own repository against kelson, which stands there under the names etcd, etcdctl and etcdutl, and compares
# with expected.txt, where each test that may fail has its reason. Ends with a table; exit code 1 if a test failed that should not.
#
# usage: tests/external/etcd-e2e/run.sh [--etcd] [--jobs N] [--keep DIR] [TEST...]
#   TEST          names of tests, or how they begin: TestCtlV3, TestLockAndUnlock, common/TestKVPut; without any, all of them
#   --etcd        the same with etcd itself, which tells what a test needs that only etcd's own builds have
#   --jobs N      tests at a time (default: one more than there are processors)
#   --keep DIR    keeps each test's output there; without it only that of unexpected failures is printed, its end
# environment:
#   KELSON        the binary (default target/release/kelson)
#   KELSON_PEERS  folder of etcd, etcdctl and etcdutl 3.7.5, for --etcd (default ~/.cache/kelson-peers)
#   E2E_CACHE     where build.sh puts the tests (default ~/.cache/kelson-etcd-e2e)
#
# Takes a quarter of an hour on two cores. Needs Linux, Go for the first run, python3, curl, `unshare`, `setpriv` and `ip`; no root where users
# may make namespaces. Each test has a network, processes and a directory of its own, so that their ports do not meet, and nothing stays behind.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
export KELSON=${KELSON:-$(cd "$here/../../.." && pwd)/target/release/kelson}
export KELSON_PEERS=${KELSON_PEERS:-$HOME/.cache/kelson-peers}
tests=$("$here/build.sh" "${E2E_CACHE:-$HOME/.cache/kelson-etcd-e2e}")
export PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
exec python3 "$here/tests.py" "$tests" "$@"
