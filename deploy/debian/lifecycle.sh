#!/bin/bash
# Runs in the system that test.sh has made: the package from its installation to its purge, with a guest.
set -euo pipefail
export DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin:/sbin:/bin

fail() {
    echo "FAILED: $*" >&2
    tail -n 20 /var/log/godwit.log "$said" >&2 || true
    exit 1
}
said=/tmp/said
apt() { apt-get -q -y --no-install-recommends "$@" >"$said" 2>&1; }
told() { grep -q -- "$1" "$said" || fail "apt does not say: $1"; }
# until TEXT COMMAND: until the command succeeds, for half a minute.
until_() {
    local text=$1 tries
    shift
    for ((tries = 0; tries < 150; tries++)); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    fail "not in time: $text"
}
ready() { godwit node list | grep -q ' ready '; }
runs() { godwit vm list | grep -q '^web .*running'; }
guest_process() { grep -lzxE '/.*/guest\.sock' /proc/[0-9]*/cmdline; }

# Where apt lets scripts find it.
install -m 755 /packages/systemctl.sh /usr/bin/systemctl
mkdir -p /run/systemd/system

apt install /packages/old.deb || fail "the package cannot be installed"
told 'godwit cluster init'
[[ ! -e /run/godwit.pid ]] || fail "a node runs that nobody has made"
. /usr/share/bash-completion/completions/godwit
COMP_WORDS=(godwit clus) COMP_CWORD=1
_godwit godwit clus godwit
[[ ${COMPREPLY[*]} == cluster ]] || fail "bash completes clus to ${COMPREPLY[*]}"

godwit cluster init --listen 127.0.0.1:7400 2>&1 | grep -q 'systemctl enable --now godwit' ||
    fail "init does not say how to start the installed unit"
systemctl start godwit
until_ "the node is ready" ready
godwit volume create data --size 1M
godwit vm create web --memory 64M --disk data --stop-grace 1
until_ "the guest runs" runs

guest=$(guest_process) daemon=$(cat /run/godwit.pid)
apt install /packages/new.deb || fail "the package cannot be upgraded"
[[ $(cat /run/godwit.pid) != "$daemon" ]] || fail "the daemon is still the old one"
until_ "the node is ready after the upgrade" ready
until_ "the guest is known after the upgrade" runs
[[ $(guest_process) == "$guest" ]] || fail "the guest was started again"

systemctl stop godwit-shutdown.service
[[ $(guest_process) == "$guest" ]] || fail "the VM was shut down although the host stays up"
systemctl reboot >"$said" 2>&1 || fail "the host cannot shut down"
told 'VM web did not shut down within 1 s'
until_ "the VM runs after the reboot" runs
[[ $(guest_process) != "$guest" ]] || fail "the VM was not shut down with the host"

if apt remove godwit; then fail "the package was removed from below a guest"; fi
told 'VMs are running on this host: web'
dpkg --status godwit | grep -q '^Status: .* installed$' || fail "a refused removal has left a broken package"
ready || fail "a refused removal has ended the daemon"

godwit vm stop --force web
apt remove godwit || fail "the package cannot be removed"
[[ ! -e /usr/bin/godwit && ! -e /run/godwit.pid ]] || fail "the program is left"

apt purge godwit || fail "the package cannot be purged"
told '/var/lib/godwit was kept'
[[ -e /var/lib/godwit/replica ]] || fail "a node with disks was deleted"

apt install /packages/new.deb || fail "the package cannot be installed again"
systemctl start godwit
until_ "the old node is ready" ready
godwit vm delete web
godwit volume delete data
apt purge godwit || fail "the package cannot be purged while its daemon runs"
[[ ! -e /var/lib/godwit ]] || fail "left in /var/lib/godwit: $(find /var/lib/godwit | head)"
echo "the package was installed, upgraded, removed and purged"
