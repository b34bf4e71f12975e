#!/usr/bin/env bash
# Runs a real Kubernetes control plane (kube-apiserver, kube-controller-manager, kube-scheduler 1.38) on one kelson member with its data on
# disk: thousands of objects, a Deployment whose Pods are scheduled to nodes without kubelets, watches, paged lists, a custom resource, and a
# SIGKILL of the member in the middle of it. Every check is a line, `ok NAME` or `FAIL NAME: why`; figures come at the end.
#
# usage: tests/external/kubernetes/run.sh [--etcd] [--only-etcd] [--quick] [--members N] [--configmaps N] [--pods N] [--keep DIR]
#   --etcd        the same again with etcd, for comparison (--only-etcd: without kelson)
#   --quick       leaves out waiting for the API server's own consistency check, which comes five minutes after its start
#   --members N   members of the store, the leader of which is killed (default 1)
#   --configmaps  how many ConfigMaps are created (default 3000)     --pods  how many Pods (default 200)
#   --keep DIR    keeps the logs and data there
#
#        tests/external/kubernetes/run.sh move [--quick] [--pods N] [--keep DIR]
# moves a running control plane from etcd to kelson, back, and to kelson again, under load and with processes killed on the way.
#
#        tests/external/kubernetes/run.sh switch [--megabytes N] [--hold-timeout TIME] [--keep DIR]
# switches two API servers from etcd to kelson and back, twice, through `kelson migrate --listen-addr`.
#
#        tests/external/kubernetes/run.sh memory [--seconds N] [--json FILE] [--keep DIR]
# says how much memory kelson takes, and etcd, a minute after a control plane with three nodes has started on it.
#
#        tests/external/kubernetes/run.sh reads [--seconds N] [--before KELSON] [--keep DIR]
# times consistent lists and GETs, and a Deployment's rollout, on three members of etcd and of kelson.
#
#        tests/external/kubernetes/run.sh soak [--etcd] [--minutes N] [--objects N] [--rate N] [--json FILE] [--keep DIR]
# keeps a control plane with 5,000 objects for an hour, changes two a second, says what the store takes meanwhile, and finds all at the end.
#   --etcd        a second control plane on etcd, at the same time
#
#        tests/external/kubernetes/run.sh heal [--keep DIR]
# wipes and restarts each of three --self-heal members in turn, under API writes.
#
#        tests/external/kubernetes/run.sh undo [--only-etcd] [--keep DIR]
# deletes a namespace and restores it with `kelson undo`.
#
#        tests/external/kubernetes/run.sh full [--megabytes N] [--keep DIR]
# fills the store's quota with history and with Pods, under two controller managers.
#
# environment:
#   KELSON     the binary (default target/release/kelson)
#   KUBE_BIN   folder of the control plane's binaries (default ~/.cache/kelson-kube/bin, filled by build.sh)
#   KUBE_FROM  conda-forge: takes that one's Kubernetes 1.34 with micromamba, in a minute, instead of KUBE_BIN; it is kept in
#              ~/.cache/kelson-kube/conda-forge
#   ETCD       etcd 3.7 (default from the PATH, then ~/.cache/kelson-peers/etcd)
#
# Needs python3 and openssl, no root and no containers. Listens on 127.0.0.1 only, on free ports. Stops what it started. But for `soak`, under 10 minutes a store.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
export KELSON=${KELSON:-$(cd "$here/../../.." && pwd)/target/release/kelson}
case ${KUBE_FROM:-source} in
source) export KUBE_BIN=${KUBE_BIN:-$HOME/.cache/kelson-kube/bin} ;;
conda-forge)
  prefix=$HOME/.cache/kelson-kube/conda-forge
  export KUBE_BIN=$prefix/bin
  [ -x "$KUBE_BIN/kubectl" ] ||
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge kubernetes-{server,client}=1.34.3
  ;;
*) echo "KUBE_FROM is source or conda-forge, not $KUBE_FROM" >&2 && exit 2 ;;
esac
export ETCD=${ETCD:-$(command -v etcd || echo "$HOME/.cache/kelson-peers/etcd")}
for program in kube-apiserver kube-controller-manager kube-scheduler; do
  [ -x "$KUBE_BIN/$program" ] || { "$here/build.sh" "$KUBE_BIN" && break; }
done
export PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
scenario=scenario
if [ "${1:-}" = move ] || [ "${1:-}" = memory ] || [ "${1:-}" = reads ] || [ "${1:-}" = soak ] || [ "${1:-}" = heal ] || [ "${1:-}" = undo ] || [ "${1:-}" = switch ] || [ "${1:-}" = full ]; then
  scenario=$1
  shift
fi
exec python3 "$here/$scenario.py" "$@"
