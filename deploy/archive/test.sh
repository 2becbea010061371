#!/usr/bin/env bash
# Makes the archive, unpacks it into an empty directory, and uses the program there as people do.
#   deploy/archive/test.sh [PROGRAM]
# Builds the static program unless one is given. A static one is also run in a system that has no other file; root or a user
# namespace is needed for that.
set -euo pipefail
cd "$(dirname "$0")/../.."
export LC_ALL=C

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

mkdir -p target/archive
work=$(mktemp -d "$PWD/target/archive/test.XXXXXX")
archives=$PWD/target/archive
trap 'rm -rf --one-file-system "$work" "$archives/godwit-0.0.0~test-x86_64-linux.tar.gz"' EXIT
if (($# == 0)); then
    built=$(deploy/archive/build.sh)
    set -- "$(realpath "${CARGO_TARGET_DIR:-target}/x86_64-unknown-linux-gnu/dist/godwit")"
    size=$(stat --format %s "$1")
    echo "$built: $(stat --format %s "$built") bytes, and $size of the program when unpacked"
    ((size < 25000000)) || fail "the program is not smaller than 25 MB"
fi
# It is compressed less than for a release, and sooner.
package() { COMPRESSION=1 timeout 100 deploy/archive/build.sh "$1" 0.0.0~test 2>/dev/null; }
archive=$(package "$1")
mv "$archive" "$work/first.tar.gz"
cmp "$work/first.tar.gz" "$(package "$1")" || fail "the same program gives another archive"

mkdir "$work/here"
tar --extract --file "$work/first.tar.gz" --directory "$work/here"
cd "$work/here/godwit-0.0.0~test-x86_64-linux"
strange=$(find . ! -type d ! -perm 644 ! -path ./bin/godwit -o -type d ! -perm 755)
[[ -z $strange ]] || fail "modes are wrong: $strange"
for file in README LICENSE-APACHE LICENSE-MIT LIBRARIES lib/systemd/system/godwit{,-shutdown}.service \
    share/bash-completion/completions/godwit share/zsh/site-functions/_godwit \
    share/fish/vendor_completions.d/godwit.fish share/man/man1/godwit.1.gz share/man/man1/godwit-vm-create.1.gz; do
    [[ -s $file ]] || fail "the archive lacks $file"
done
grep -q '^==== .*zstd-sys' LIBRARIES || fail "the licences of libraries are missing"

bin/godwit --version
# The built-in guest checks its memory and powers off.
guest=$(timeout 60 bin/godwit run --memory 64M --cmdline 'check=8M every=500 for=2000' </dev/null 2>&1) || true
grep -q '^check .*wrong=0' <<<"$guest" || fail "a guest does not run: $guest"

if readelf --program-headers --wide bin/godwit | grep -q INTERP; then
    echo "SKIPPED archive: only a static binary can run in an empty file system"
    exit 0
fi
# The demo is a cluster, its guests, and their moves. Here guests are in jails, if this user may make them.
timeout --kill-after=5 150 bin/godwit demo </dev/null || fail "the demo fails"
# With /proc and /dev, as every system has them, and nothing else.
mkdir -p "$work/root"/{proc,dev,tmp}
cp bin/godwit "$work/root"
timeout --foreground --kill-after=5 150 unshare --map-root-user --mount --pid --net --fork --kill-child \
    bash -euo pipefail -s "$work/root" <<'END' || fail "the demo fails in a system without any other file"
    mount -t proc proc "$1/proc"
    mount --rbind /dev "$1/dev"
    mount -t tmpfs tmp "$1/tmp"
    ip link set lo up
    exec chroot "$1" /godwit demo </dev/null
END
