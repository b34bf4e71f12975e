# shellcheck shell=bash
# The situations that the runbooks start from, and the part of the service manager. docs/test.py calls these functions for the
# `<!-- given: … -->` lines of a page, so that no page shows a reader a command that destroys data.

CLUSTER=a=http://127.0.0.1:12380,b=http://127.0.0.1:22380,c=http://127.0.0.1:32380
declare -A PORT_PREFIXES=([a]=1 [b]=2 [c]=3) MEMBER_PIDS=()

# usage: start NAME...   A member is encrypted if the file NAME.keys exists.
start() {
    local name peer client key
    for name in "$@"; do
        peer=http://127.0.0.1:${PORT_PREFIXES[$name]}2380 client=http://127.0.0.1:${PORT_PREFIXES[$name]}2379 key=
        if [ -e "$name.keys" ]; then key=$name.keys; fi
        ETCD_LISTEN_CLIENT_URLS=${ETCD_LISTEN_CLIENT_URLS:-$client} kelson --name "$name" --initial-cluster "$CLUSTER" \
            --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --advertise-client-urls "$client" \
            ${key:+--encryption-key-file "$key"} 2>>"$name.log" &
        MEMBER_PIDS[$name]=$!
    done
}

# usage: stop NAME...
stop() {
    local name
    for name in "$@"; do
        kill "${MEMBER_PIDS[$name]}"
        wait "${MEMBER_PIDS[$name]}"
    done
}

# usage: lose NAME...   Kills members and deletes their data.
lose() {
    local name
    for name in "$@"; do
        kill -9 "${MEMBER_PIDS[$name]}"
        wait "${MEMBER_PIDS[$name]}" || true
        rm -r "$name.etcd"
    done
}

# Starts three members, which hold the key `greeting`.
three_members() {
    start a b c
    export ETCDCTL_ENDPOINTS=http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379
    until etcdctl endpoint health && etcdctl put greeting hello; do sleep 1; done
}

# Like three_members, with encryption and a root password that nobody knows.
three_locked_members() {
    umask 077
    for name in a b c; do openssl rand -base64 32 >$name.keys; done
    three_members
    etcdctl user add "root:$(openssl rand -hex 16)"
    etcdctl user grant-role root root
    etcdctl auth enable
}

# usage: raise_corrupt_alarm NAME
raise_corrupt_alarm() {
    local id
    id=$(etcdctl member list | grep ", $1," | cut -d, -f1)
    curl http://127.0.0.1:12379/v3/maintenance/alarm \
        -d "{\"action\":\"ACTIVATE\",\"alarm\":\"CORRUPT\",\"memberID\":\"$(printf %u "0x$id")\"}"
}

# usage: damage_wal NAME
damage_wal() {
    stop "$1"
    truncate --size 100 "$1".etcd/member/log/*.log
}

# usage: lose_key NAME   Waits until the running member has noticed.
lose_key() {
    rm "$1.keys"
    until curl "http://127.0.0.1:${PORT_PREFIXES[$1]}2379/metrics" | grep '^kelson_encryption_key_file_available 0'; do sleep 1; done
}
