# The variables of Bitnami's image, for the scripts beside this one, which read it first. What is etcd's own (ETCD_NAME, ETCD_INITIAL_CLUSTER
# and so on) goes to the server as it is.

fail() {
  echo "$*" >&2
  exit 1
}

is_yes() {
  case ${1:-} in [Yy][Ee][Ss] | [Tt][Rr][Uu][Ee] | 1) return 0 ;; esac
  return 1
}

cr=$(printf '\r') bom=$(printf '\357\273\277')
if env | grep -q "^$bom"; then fail "the name of a variable begins with a byte order mark; save the environment file without it"; fi

# NAME_FILE names a file with the value of NAME, which keeps a password out of the container's description.
for name in ETCD_ROOT_PASSWORD ALLOW_NONE_AUTHENTICATION ETCD_START_FROM_SNAPSHOT ETCD_DISASTER_RECOVERY ETCD_SNAPSHOTS_DIR \
  ETCD_SNAPSHOT_HISTORY_LIMIT ETCD_INIT_SNAPSHOTS_DIR ETCD_INIT_SNAPSHOT_FILENAME ETCD_EXTRA_AUTH_FLAGS ETCD_NAME ETCD_INITIAL_CLUSTER \
  ETCD_INITIAL_CLUSTER_TOKEN; do
  eval "file=\${${name}_FILE:-}"
  if [ -n "$file" ]; then
    [ -r "$file" ] || fail "${name}_FILE is $file, which cannot be read"
    [ "$(tr -cd '\000' <"$file" | wc -c)" -eq 0 ] || fail "${name}_FILE is $file, which contains NUL bytes; save it as UTF-8"
    value=$(tr '\r' '\n' <"$file")
    value=${value#"$bom"}
    [ -n "$value" ] || [ "$name" != ETCD_ROOT_PASSWORD ] || fail "${name}_FILE is $file, which is empty"
    export "$name=$value"
    unset "${name}_FILE"
  fi
  eval "value=\${$name:-}"
  case $value in *"$cr"*) fail "$name contains a carriage return; save the environment file with Unix line endings" ;; esac
  case $name in
  ETCD_ROOT_PASSWORD)
    # A Secret often ends with a newline.
    value=$(printf %s "$value")
    [ "$(printf %s "$value" | wc -l)" -eq 0 ] || fail "$name has more than one line"
    [ -z "$value" ] || ETCD_ROOT_PASSWORD=$value ;;
  ALLOW_NONE_AUTHENTICATION | ETCD_START_FROM_SNAPSHOT | ETCD_DISASTER_RECOVERY)
    case $value in '' | [Nn][Oo] | [Ff][Aa][Ll][Ss][Ee] | 0) ;; *) is_yes "$value" || fail "$name is $value; expected yes or no" ;; esac ;;
  esac
done
# ETCD_CFG_NAME is a line of the configuration file there. Here it is the flag's own variable.
for name in $(env | sed -n 's/^ETCD_CFG_\([A-Z0-9_]*\)=.*/\1/p'); do
  eval "export ETCD_$name=\"\$ETCD_CFG_$name\""
  unset "ETCD_CFG_$name"
done
unset name file value tool

export ETCD_DATA_DIR=${ETCD_DATA_DIR:-/bitnami/etcd/data}
export ETCD_LISTEN_CLIENT_URLS=${ETCD_LISTEN_CLIENT_URLS:-http://0.0.0.0:2379}
export ETCD_ADVERTISE_CLIENT_URLS=${ETCD_ADVERTISE_CLIENT_URLS:-http://127.0.0.1:2379}
snapshots=${ETCD_SNAPSHOTS_DIR:-/snapshots}
# A file that is there once root has a password.
is_protected=/bitnami/etcd/.root-has-a-password

# Prints the complete snapshots, newest first. A subdirectory may belong to another cluster.
list_snapshots() {
  find "$snapshots/" -maxdepth 1 -name 'db-*' ! -name '*.part' ! -type d | sort -r
}

# ctl ARGS: etcdctl for this member, or for $ETCDCTL_ENDPOINTS, with what it takes to be let in.
ctl() {
  port=${ETCD_LISTEN_CLIENT_URLS%%,*}
  port=${port##*:}
  if [ -n "${ETCD_CERT_FILE:-}" ]; then set -- "--cert=$ETCD_CERT_FILE" "--key=$ETCD_KEY_FILE" "$@"; fi
  if [ -n "${ETCD_TRUSTED_CA_FILE:-}" ]; then set -- "--cacert=$ETCD_TRUSTED_CA_FILE" "$@"; fi
  # Within this container a certificate proves nothing, and need not name 127.0.0.1.
  if is_yes "${ETCD_AUTO_TLS:-}" || [ -z "${ETCDCTL_ENDPOINTS:-}" ]; then
    unset ETCDCTL_INSECURE_SKIP_TLS_VERIFY # etcdctl takes a flag or its variable, not both
    set -- --insecure-skip-tls-verify "$@"
  fi
  # shellcheck disable=SC2086 # it holds several flags
  ETCDCTL_ENDPOINTS=${ETCDCTL_ENDPOINTS:-${ETCD_LISTEN_CLIENT_URLS%%://*}://127.0.0.1:${port%/}} \
    ${tool:-etcdctl} ${ETCD_EXTRA_AUTH_FLAGS:-} "$@"
}

# as_root ARGS: the same as the user root, if there is one. The password is in the environment, where only this user reads it.
as_root() {
  if [ -z "${ETCD_ROOT_PASSWORD:-}" ]; then
    ctl "$@"
  else
    ETCDCTL_USER=root ETCDCTL_PASSWORD=$ETCD_ROOT_PASSWORD ctl "$@"
  fi
}
