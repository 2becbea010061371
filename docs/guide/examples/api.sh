#!/bin/sh
# Uses a node's HTTP API with curl over its Unix socket: creates a VM, waits until it runs, stops it and
# deletes it. Also shows an idempotent request, and an error. This takes a few seconds, and needs curl, but
# neither root nor KVM:
#
#     sh api.sh
#
# docs/spec/api.md has the rules of the API, and /v1/openapi.json of every node has all paths and fields.
set -eu

command -v curl >/dev/null || { echo 'this example needs curl' >&2 && exit 1; }
processor=software # for users who may not use KVM
[ ! -w /dev/kvm ] || processor=kvm
processes=
dir=$(mktemp -d)
export TMPDIR="$dir" # for the daemon's temporary files
cd "$dir"

# Cleans up, also after a failure. A VM outlives its node's daemon, so it is stopped separately.
clean_up() {
    status=$?
    trap - EXIT
    [ "$status" = 0 ] || cat log >&2
    [ -z "$processes" ] || kill $processes 2>/dev/null || true
    wait
    for socket in node/guests/*/guest.sock; do
        [ ! -S "$socket" ] || godwit vmm-ctl --socket "$socket" stop || true
    done
    cd /
    rm -rf "$dir"
    exit "$status"
}
trap clean_up EXIT
trap 'exit 1' HUP INT TERM

say() { printf '\n%s\n' "$*"; }

# api PATH [OPTION...]: sends a request, with curl options, and prints the response. Without options it is a GET.
api() {
    path=$1
    shift
    curl --silent --show-error --unix-socket api.sock "http://godwit/v1/$path" "$@"
}

# post PATH DOCUMENT [OPTION...]
post() {
    path=$1
    document=$2
    shift 2
    api "$path" --header 'Content-Type: application/json' --data "$document" "$@"
}

# A single-node cluster. A node that others must reach needs a fixed port instead of 0.
godwit cluster init --data-dir node --name alpha --listen 127.0.0.1:0 2>>log
godwit node --data-dir node --socket api.sock --processor "$processor" 2>>log &
processes=$!
tries=100
until api cluster 2>>log | grep -q '"nodes":{"ready":1}'; do
    tries=$((tries - 1))
    [ "$tries" -gt 0 ] || exit 1
    sleep 0.2
done

# A watch writes a line when anything changes, and every five seconds when nothing does. It is opened before the first
# change, so that none is missed.
mkfifo changes
curl --silent --no-buffer --max-time 60 --unix-socket api.sock \
    'http://godwit/v1/events?watch=true&changes=true' >changes &
processes="$processes $!"
exec 3<changes

# Reads the VM after each line of the watch, until its state is $1.
wait_until() {
    until api guests/web | grep -o "\"state\":\"$1\""; do
        read -r line <&3
        printf '%s\n' "$line"
    done
}

say 'Create and start a VM:'
make() { post guests '{"name": "web", "memory_bytes": 67108864}' --header 'Idempotency-Key: web-1'; }
made=$(make | grep '"name":"web"')
printf '%s\n' "$made"
wait_until running

say 'Repeating the request with the same key creates no second VM. The response has the same revision and ID:'
make | grep -oF "${made%%,\"object\"*}"

say 'An error has a code, the causes, and often a fix. This VM requires a label that no node has:'
post guests '{"name": "db", "node_selector": {"disk": "ssd"}}' | grep '"code":63,.*"fix":"'

say 'Force the VM off:'
api 'guests/web/stop?force=true' --request POST | grep -o '"intent":"stopped"'
wait_until stopped

say 'Delete the VM; it is then not found:'
api guests/web --request DELETE
echo
api guests/web | grep '"code":60,'
