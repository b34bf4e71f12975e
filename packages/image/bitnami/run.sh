#!/bin/sh
# Runs a member with the variables of Bitnami's image. Data are in /bitnami/etcd/data.
set -eu
. /opt/bitnami/scripts/etcd/env.sh

[ $# = 0 ] || fail "run.sh takes no arguments; set ETCD_ and KELSON_ variables instead"
if [ -z "${ETCD_ROOT_PASSWORD:-}" ] && ! is_yes "${ALLOW_NONE_AUTHENTICATION:-}"; then
  fail "set ETCD_ROOT_PASSWORD, or ALLOW_NONE_AUTHENTICATION=yes to let everybody in"
fi

configuration=/opt/bitnami/etcd/conf/etcd.yaml
[ -f "$configuration" ] || configuration=${ETCD_CONFIG_FILE:-}
if [ -n "$configuration" ]; then
  # A restore must use the directory and the keys that the server will. The server decides whether it can start.
  settings=$(kelson check-config --print "--config-file=$configuration") || [ -n "$settings" ]
  setting() { printf '%s\n' "$settings" | sed -n "s/^  --$1=//p"; }
  ETCD_DATA_DIR=$(setting data-dir) KELSON_ENCRYPTION_KEY_FILE=$(setting encryption-key-file) KELSON_ENCRYPTION_KMS=$(setting encryption-kms)
  export KELSON_ENCRYPTION_KEY_FILE KELSON_ENCRYPTION_KMS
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
# Authentication may be disabled during a run without a password.
[ -n "${ETCD_ROOT_PASSWORD:-}" ] || rm -f "$is_protected"
# A lone member has nobody to join.
case ${ETCD_INITIAL_CLUSTER:-} in *,*) state=${ETCD_INITIAL_CLUSTER_STATE:-new} ;; *) state=new ;; esac
if [ -n "${KELSON_RESTORE_FROM:-}" ]; then
  # The server restores by itself, possibly to a state without a password.
  rm -f "$is_protected"
elif [ ! -d "$ETCD_DATA_DIR/member" ] && [ "$state" = new ]; then
  newest=$(list_snapshots 2>/dev/null | head -n 1)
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

unset ETCD_CONFIG_FILE ETCDCTL_ENDPOINTS

# serve: becomes the server, or is one in the background. Variables of Bitnami's alone are not for it.
serve() {
  unset ETCD_ROOT_PASSWORD ETCD_START_FROM_SNAPSHOT ETCD_DISASTER_RECOVERY ETCD_ON_K8S ETCD_CLUSTER_DOMAIN ETCD_EXTRA_AUTH_FLAGS \
    ETCD_SNAPSHOTS_DIR ETCD_SNAPSHOT_HISTORY_LIMIT ETCD_INIT_SNAPSHOTS_DIR ETCD_INIT_SNAPSHOT_FILENAME ETCD_PREUPGRADE_START_DELAY
  if [ -n "$configuration" ]; then
    set -- "--config-file=$configuration"
  fi
  exec etcd "$@"
}

# Serves clients on $ETCD_LISTEN_CLIENT_URLS only. The metrics port stays closed, because a probe there would report readiness.
serve_confined() {
  unset ETCD_LISTEN_CLIENT_HTTP_URLS ETCD_LISTEN_METRICS_URLS
  if [ -n "$configuration" ]; then
    # A file makes the server ignore variables. A merge key overrides its listeners, in block style and in JSON.
    (
      umask 077
      {
        echo '<<:'
        sed -e "1s/^$bom//" -e '/^%/d' -e 's/^---//' -e 's/^\.\.\.//' -e 's/^/  /' "$configuration"
        printf '\n%s: "%s"' listen-client-urls "$ETCD_LISTEN_CLIENT_URLS" listen-client-http-urls '' listen-metrics-urls ''
      } >"$confined_configuration"
    )
    configuration=$confined_configuration
  fi
  serve
}

# set_password add|passwd: answers both prompts, because --interactive=false reads only the first word.
set_password() {
  printf '%s\n' "$ETCD_ROOT_PASSWORD" "$ETCD_ROOT_PASSWORD" | ctl user "$1" root >/dev/null
}

# Nobody else is let in before there is a password. Any member may set it, because a rolling update starts with the last.
if [ -n "${ETCD_ROOT_PASSWORD:-}" ] && [ ! -e "$is_protected" ]; then
  outside=$ETCD_LISTEN_CLIENT_URLS
  port=${outside%%,*}
  ETCD_LISTEN_CLIENT_URLS=${outside%%://*}://127.0.0.1:${port##*:}
  confined_configuration=/bitnami/etcd/.first-start.yaml
  (serve_confined) &
  server=$!
  trap 'kill $server; exit 1' TERM INT
  while :; do
    kill -0 $server 2>/dev/null || fail "the server ended before root had a password"
    case $(ctl auth status 2>/dev/null) in
    *'Authentication Status: true'*) break ;;
    *'Authentication Status: false'*)
      # The user may exist already, with another password.
      { set_password add || set_password passwd; } && ctl user grant-role root root && ctl auth enable || sleep 1 ;;
    *) sleep 1 ;;
    esac
  done
  rm -f "$confined_configuration"
  touch "$is_protected"
  trap - TERM INT
  kill $server
  wait $server || true
  ETCD_LISTEN_CLIENT_URLS=$outside
fi
serve
