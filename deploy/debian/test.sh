#!/usr/bin/env bash
# Makes the Debian package, looks at it, and has a small Debian system install, upgrade, remove and purge it.
#   deploy/debian/test.sh [PROGRAM]
# PROGRAM is the release build unless given, or else the debug build. Needs root, and debootstrap with a mirror of apt's.
# The system stays in target/debian for the next time; what the test writes there, runs and mounts ends with its namespaces.
set -euo pipefail
cd "$(dirname "$0")/../.."
export LC_ALL=C

skip() {
    echo "SKIPPED debian_package: $*"
    exit 0
}
fail() {
    echo "FAILED: $*" >&2
    exit 1
}

((EUID == 0)) || skip "the Debian package; not root"
for tool in dpkg-deb dpkg-shlibdeps strip unshare ip; do
    command -v "$tool" >/dev/null || skip "the Debian package; there is no $tool"
done
program=${1:-target/release/godwit}
[[ -n ${1:-} || -x $program ]] || program=target/debug/godwit

mkdir -p target/debian
work=$(mktemp -d "$PWD/target/debian/test.XXXXXX")
mkdir "$work/mount"
trap 'rm -rf --one-file-system "$work" target/debian/godwit_0.0.[12]~test_amd64.deb' EXIT

# A later commit is an upgrade even if its hash is lower. These hashes are not in the repository.
(
    SOURCE_DATE_EPOCH=1800000000
    . deploy/release.sh
    previous=0.1.0
    for built in 0.2.0 0.2.0+ffffffff 0.2.0+00000001 0.2.1; do
        SOURCE_DATE_EPOCH=$((SOURCE_DATE_EPOCH + 1))
        version=$(debian_version "$built")
        dpkg --compare-versions "$previous" lt "$version" || fail "apt does not upgrade from $previous to $version"
        previous=$version
    done
)

export DPKG_DEB_COMPRESSOR_TYPE=gzip DPKG_DEB_COMPRESSOR_LEVEL=1
# Versions that no package has.
package() {
    local made
    # lintian requires an address.
    made=$(DEBEMAIL=test@example.invalid timeout 60 deploy/debian/build.sh "$program" "$1")
    mv "$made" "$work/$2"
}
package 0.0.1~test old.deb
package 0.0.1~test again.deb
package 0.0.2~test new.deb
cmp "$work/old.deb" "$work/again.deb" || fail "the same program gives another package"

listed=$(dpkg-deb --contents "$work/old.deb")
strange=$(awk '$2 != "root/root" || $1 !~ /^(drwxr-xr-x|-rw-r--r--)$/ && $6 != "./usr/bin/godwit"' <<<"$listed")
[[ -z $strange ]] || fail "owners or modes are wrong: $strange"
for file in bin/godwit lib/systemd/system/godwit{,-shutdown}.service share/bash-completion/completions/godwit \
    share/zsh/vendor-completions/_godwit share/fish/vendor_completions.d/godwit.fish share/man/man1/godwit.1.gz \
    share/man/man1/godwit-vm-create.1.gz share/doc/godwit/copyright share/doc/godwit/changelog.gz; do
    grep -q " ./usr/$file\$" <<<"$listed" || fail "the package lacks /usr/$file"
done
if command -v lintian >/dev/null; then
    timeout 100 lintian --allow-root --fail-on error "$work/old.deb"
else
    echo "SKIPPED debian_package: lintian; it is not installed"
fi

# The system is of the release that this machine runs, since the program needs its C library.
suite=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
system=$PWD/target/debian/$suite
if [[ ! -d $system ]]; then
    command -v debootstrap >/dev/null || skip "the package's installation; there is no debootstrap"
    mirror=$(apt-get indextargets --format '$(SITE) $(RELEASE) $(COMPONENT)' 'Created-By: Packages' |
        awk -v suite="$suite" '$2 == suite && $3 == "main" { print $1; exit }')
    [[ -n $mirror ]] || skip "the package's installation; apt has no mirror of $suite"
    eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"
    export http_proxy https_proxy
    # In memory, as dpkg waits for the disk after each file. What is mounted is gone with its namespace.
    timeout --foreground --kill-after=5 150 unshare --mount --pid --fork --kill-child --mount-proc bash -euo pipefail -s \
        "$suite" "$mirror" "$work" >"$work/debootstrap.log" 2>&1 <<'END' || {
        mount -t tmpfs test "$3/mount"
        debootstrap --variant=minbase "$1" "$3/mount/system" "$2" </dev/null
        cp --archive --one-file-system "$3/mount/system" "$3"
END
        tail -n 5 "$work/debootstrap.log"
        skip "the package's installation; debootstrap cannot make a system of $suite from $mirror"
    }
    mv "$work/system" "$system"
fi

cp deploy/debian/{lifecycle,systemctl}.sh "$work"
timeout --foreground --kill-after=5 150 unshare --mount --pid --net --ipc --uts --fork --kill-child --mount-proc \
    bash -euo pipefail -s "$system" "$work" <<'END'
    # Over the system and in memory, so that the system stays as it is.
    mount -t tmpfs -o mode=755 test "$2/mount"
    mkdir "$2"/mount/{written,internal,system}
    system=$2/mount/system
    mount -t overlay -o "lowerdir=$1,upperdir=$2/mount/written,workdir=$2/mount/internal" test "$system"
    mkdir "$system/packages"
    mount --bind "$2" "$system/packages"
    mount -t proc proc "$system/proc"
    mount --rbind /dev "$system/dev"
    hostname alpha
    ip link set lo up
    exec chroot "$system" /bin/bash /packages/lifecycle.sh </dev/null
END
