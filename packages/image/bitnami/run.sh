#!/bin/sh
# Runs a member with the variables of Bitnami's image. Data are in /bitnami/etcd/data.
set -eu
. /opt/bitnami/scripts/etcd/env.sh

if [ -z "${ETCD_ROOT_PASSWORD:-}" ] && ! is_yes "${ALLOW_NONE_AUTHENTICATION:-}"; then
  fail "set ETCD_ROOT_PASSWORD, or ALLOW_NONE_AUTHENTICATION=yes to let everybody in"
fi

# restore FILE: makes this member's data of a snapshot.
restore() {
  [ -r "$1" ] || fail "there is no snapshot $1: mount its directory, and name it in ETCD_INIT_SNAPSHOT_FILENAME"
  set -- snapshot restore "$1" "--data-dir=$ETCD_DATA_DIR"
  if [ -n "${ETCD_INITIAL_CLUSTER:-}" ]; then
    set -- "$@" "--name=$ETCD_NAME" "--initial-cluster=$ETCD_INITIAL_CLUSTER" \
      "--initial-advertise-peer-urls=$ETCD_INITIAL_ADVERTISE_PEER_URLS" "--initial-cluster-token=${ETCD_INITIAL_CLUSTER_TOKEN:-etcd-cluster}"
  fi
  # The directory is a volume's and cannot be made anew.
  rmdir "$ETCD_DATA_DIR" 2>/dev/null || true
  kelson "$@"
}

# Succeeds if a running member knows this one by name, which it does only after this one has served.
has_served() (
  own_url=${ETCD_LISTEN_CLIENT_URLS%%,*}
  own_url=${own_url%/}
  set -f
  for entry in $(echo "${ETCD_INITIAL_CLUSTER:-}" | tr , ' '); do
    [ "${entry%%=*}" != "${ETCD_NAME:-default}" ] || continue
    address=${entry#*://}
    export ETCDCTL_ENDPOINTS="${own_url%%://*}://${address%:*}:${own_url##*:}"
    if as_root member list --consistency=s --command-timeout=2s 2>/dev/null | grep -qF ", started, ${ETCD_NAME:-default}, "; then exit 0; fi
  done
  exit 1
)

# A member that only waited for its peers has no data, and must not prevent a restore.
if is_yes "${ETCD_START_FROM_SNAPSHOT:-}" && [ "$(ls -A "$ETCD_DATA_DIR/member" 2>/dev/null)" = self-heal ]; then
  rm -r "$ETCD_DATA_DIR/member"
fi
# New data know no password yet.
[ -d "$ETCD_DATA_DIR/member" ] || rm -f "$is_protected"
# A lone member has nobody to join.
case ${ETCD_INITIAL_CLUSTER:-} in *,*) state=${ETCD_INITIAL_CLUSTER_STATE:-new} ;; *) state=new ;; esac
if [ ! -d "$ETCD_DATA_DIR/member" ] && [ "$state" = new ]; then
  newest=$(find "$snapshots" -name 'db-*' ! -name '*.part' 2>/dev/null | sort | tail -n 1)
  if is_yes "${ETCD_START_FROM_SNAPSHOT:-}" && is_yes "${KELSON_SELF_HEAL:-}" && has_served; then
    echo "ignoring ETCD_START_FROM_SNAPSHOT, because this member's cluster is running; to restore it, stop all members first" >&2
    export ETCD_INITIAL_CLUSTER_STATE=existing
  elif is_yes "${ETCD_START_FROM_SNAPSHOT:-}"; then
    restore "${ETCD_INIT_SNAPSHOTS_DIR:-/init-snapshot}/${ETCD_INIT_SNAPSHOT_FILENAME:-}"
  elif is_yes "${ETCD_DISASTER_RECOVERY:-}" && [ -n "$newest" ]; then
    case ${ETCD_INITIAL_CLUSTER:-} in
    # Others may have gone on since then, and one that came back from the past would fork the cluster.
    *,*) is_yes "${KELSON_SELF_HEAL:-}" || fail "this member has no data, but there is $newest. If others still serve: remove this member, add it again, and start it with" \
      "ETCD_INITIAL_CLUSTER_STATE=existing (initialClusterState of the chart)." \
      "If all data are lost: start all with ETCD_START_FROM_SNAPSHOT=yes, ETCD_INIT_SNAPSHOTS_DIR and ETCD_INIT_SNAPSHOT_FILENAME"
      # The snapshot shows that a cluster existed, so rejoin it and never bootstrap an empty one.
      export ETCD_INITIAL_CLUSTER_STATE=existing ;;
    *) restore "$newest" ;;
    esac
  fi
fi

# serve: becomes the server, or is one in the background. Variables of Bitnami's alone are not for it.
serve() {
  unset ETCD_ROOT_PASSWORD ETCD_START_FROM_SNAPSHOT ETCD_DISASTER_RECOVERY ETCD_ON_K8S ETCD_CLUSTER_DOMAIN ETCD_EXTRA_AUTH_FLAGS \
    ETCD_SNAPSHOTS_DIR ETCD_SNAPSHOT_HISTORY_LIMIT ETCD_INIT_SNAPSHOTS_DIR ETCD_INIT_SNAPSHOT_FILENAME ETCD_PREUPGRADE_START_DELAY
  if [ -f /opt/bitnami/etcd/conf/etcd.yaml ]; then
    set -- --config-file=/opt/bitnami/etcd/conf/etcd.yaml
  fi
  exec etcd "$@"
}

# Nobody else is let in before there is a password. The first member sets it, the others wait for that.
if [ -n "${ETCD_ROOT_PASSWORD:-}" ] && [ ! -e "$is_protected" ]; then
  outside=$ETCD_LISTEN_CLIENT_URLS
  port=${outside%%,*}
  ETCD_LISTEN_CLIENT_URLS=${outside%%://*}://127.0.0.1:${port##*:}
  (serve) &
  server=$!
  trap 'kill $server; exit 1' TERM INT
  until ctl auth status 2>/dev/null | grep -q 'Authentication Status: true'; do
    kill -0 $server 2>/dev/null || fail "the server ended before root had a password"
    first=${ETCD_INITIAL_CLUSTER:-}
    if [ -z "$first" ] || [ "${first%%=*}" = "${ETCD_NAME:-default}" ]; then
      echo "$ETCD_ROOT_PASSWORD" | ctl user add root --interactive=false || true # it is there after a start that was cut off
      ctl user grant-role root root && ctl auth enable || sleep 1
    else
      sleep 1
    fi
  done
  touch "$is_protected"
  trap - TERM INT
  kill $server
  wait $server || true
  ETCD_LISTEN_CLIENT_URLS=$outside
fi
serve
