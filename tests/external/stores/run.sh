#!/usr/bin/env bash
# Keeps backups in servers that others wrote for S3 and for Azure, and restores from them: moto (Python) and Azurite (Node),
# which are installed into ${KELSON_STORES:-~/.cache/kelson-stores}. Each server listens on 127.0.0.1 and ends with the script.
#
#   cargo build && tests/external/stores/run.sh [s3] [az]
#
# KELSON names another binary. The arguments install_s3 and install_az only install the servers.
set -euo pipefail
cd "$(dirname "$0")/../../.."

kelson=$(realpath -m "${KELSON:-target/debug/kelson}")
cache=${KELSON_STORES:-$HOME/.cache/kelson-stores}
scratch=$(mktemp -d)
started=()

end() {
    for process in "${started[@]}"; do
        kill "$process" 2>/dev/null || true
        wait "$process" 2>/dev/null || true
    done
    rm -rf "$scratch"
}
trap end EXIT
trap 'fail "line $LINENO"' ERR

fail() {
    echo "FAILED: $*" >&2
    tail -n 20 "$scratch"/*.log >&2
    exit 1
}

# A port that is free now.
port() {
    python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
}

# Waits up to a minute until a command succeeds.
await() {
    for _ in $(seq 300); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    fail "never came about: $*"
}

put() {
    local pair
    pair="{\"key\":\"$(printf %s "$1" | base64)\",\"value\":\"$(printf %s "$2" | base64 -w0)\"}"
    curl --silent --fail "$client/v3/kv/put" --data "$pair" |
        python3 -c 'import json, sys; print(json.load(sys.stdin)["header"]["revision"])'
}

is_kept() {
    "$kelson" backup list --from "$1" | grep --quiet "log until .* revision $2 "
}

# Writes, deletes, and has it back; more than one part of an upload among it.
round_trip() {
    local url=$1 name=$2 data=$scratch/$2 wanted last
    client=http://127.0.0.1:$(port)
    "$kelson" --data-dir "$data" --listen-client-urls "$client" --advertise-client-urls "$client" \
        --listen-peer-urls "http://127.0.0.1:$(port)" --backup-url "$url" --backup-interval 2s --backup-log-interval 200ms \
        2>"$scratch/$name.log" &
    local member=$!
    started+=("$member")
    await curl --silent --fail "$client/health"
    for number in $(seq 20); do
        python3 -c 'import base64, sys; print("{\"key\":\"%s\",\"value\":\"%s\"}" % (
            base64.b64encode(sys.argv[1].encode()).decode(), base64.b64encode(b"x" * 1000000).decode()))' "large/$number" |
            curl --silent --fail "$client/v3/kv/put" --data @- >/dev/null
    done
    await curl --silent --fail "$client/readyz/backup"
    wanted=$(put precious here)
    last=$(put precious gone)
    await is_kept "$url" "$last"
    kill "$member"
    wait "$member" || fail "kelson ended with $?"
    "$kelson" backup list --from "$url"
    "$kelson" backup verify --from "$url" || fail "verify"
    "$kelson" backup drill --from "$url" || fail "drill"
    "$kelson" backup restore --from "$url" --at "$wanted" --data-dir "$data-again" || fail "restore"
    "$kelson" --data-dir "$data-again" --listen-client-urls "$client" --advertise-client-urls "$client" \
        --listen-peer-urls "http://127.0.0.1:$(port)" 2>"$scratch/$name-again.log" &
    member=$!
    started+=("$member")
    await curl --silent --fail "$client/health"
    curl --silent "$client/v3/kv/range" --data "{\"key\":\"$(printf precious | base64)\"}" |
        grep --quiet "$(printf here | base64)" || fail "what was deleted is not back"
    kill "$member"
    wait "$member" || true
    echo "ok: $url"
}

install_s3() {
    if [ ! -x "$cache/moto/bin/moto_server" ]; then
        python3 -m venv "$cache/moto"
        "$cache/moto/bin/pip" install --quiet 'moto[s3,server]==5.2.7'
    fi
}

s3() {
    install_s3
    AWS_ENDPOINT_URL=http://127.0.0.1:$(port)
    export AWS_ENDPOINT_URL AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=secret AWS_REGION=us-east-1
    "$cache/moto/bin/moto_server" --host 127.0.0.1 --port "${AWS_ENDPOINT_URL##*:}" >"$scratch/moto.log" 2>&1 &
    started+=("$!")
    await curl --silent --fail --request PUT "$AWS_ENDPOINT_URL/backups"
    round_trip s3://backups/of/kelson s3
}

install_az() {
    if [ ! -x "$cache/node_modules/.bin/azurite-blob" ]; then
        npm install --silent --prefix "$cache" azurite@3
    fi
}

az() {
    install_az
    AZURITE_BLOB_STORAGE_URL=http://127.0.0.1:$(port)
    AZURE_STORAGE_ACCOUNT_KEY=$(head -c 32 /dev/urandom | base64)
    export AZURITE_BLOB_STORAGE_URL AZURE_STORAGE_USE_EMULATOR=true
    export AZURE_STORAGE_ACCOUNT_NAME=kelson AZURE_STORAGE_ACCOUNT_KEY AZURITE_ACCOUNTS="kelson:$AZURE_STORAGE_ACCOUNT_KEY"
    "$cache/node_modules/.bin/azurite-blob" --inMemoryPersistence --disableTelemetry --skipApiVersionCheck --blobHost 127.0.0.1 \
        --blobPort "${AZURITE_BLOB_STORAGE_URL##*:}" >"$scratch/azurite.log" 2>&1 &
    started+=("$!")
    await make_container
    round_trip az://backups/of/kelson az
}

make_container() {
    python3 - <<'EOF'
import base64, email.utils, hashlib, hmac, os, urllib.request
account, key = os.environ["AZURE_STORAGE_ACCOUNT_NAME"], os.environ["AZURE_STORAGE_ACCOUNT_KEY"]
headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
# What urllib adds to a request with a body counts as well.
signed = "PUT" + "\n" * 5 + "application/x-www-form-urlencoded" + "\n" * 7 + "".join(f"{name}:{value}\n" for name, value in sorted(headers.items()))
signed += f"/{account}/{account}/backups\nrestype:container"
digest = hmac.new(base64.b64decode(key), signed.encode(), hashlib.sha256).digest()
headers["Authorization"] = f"SharedKey {account}:{base64.b64encode(digest).decode()}"
url = f"{os.environ['AZURITE_BLOB_STORAGE_URL']}/{account}/backups?restype=container"
urllib.request.urlopen(urllib.request.Request(url, method="PUT", headers=headers, data=b""))
EOF
}

for store in "${@:-s3}"; do
    "$store"
done
