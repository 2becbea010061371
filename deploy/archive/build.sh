#!/usr/bin/env bash
# Makes target/archive/godwit-VERSION-x86_64-linux.tar.gz, and prints its path: one static program, which runs on any Linux
# on x86-64, with its licences, completions, manual pages and the systemd unit. The same commit gives the same bytes on
# the same system.
#   deploy/archive/build.sh [PROGRAM [VERSION]]
# Builds the program unless one is given. VERSION is that of the binary unless given.
set -euo pipefail
umask 022
export LC_ALL=C TZ=UTC

program=${1:+$(realpath -m "$1")}
cd "$(dirname "$0")/../.."
. deploy/release.sh
need strip:binutils readelf:binutils
[[ ${2:-} =~ ^[0-9A-Za-z.~+-]*$ ]] || fail "$2 is not a valid version"

if [[ -z $program ]]; then
    target=x86_64-unknown-linux-gnu
    # With a target, the flags are not those of build scripts. The program names no directory of this machine.
    flags="-C target-feature=+crt-static -C link-arg=-Wl,-z,pack-relative-relocs"
    # In a static program getrandom does not find the call of the C library, and would open /dev/urandom: a jail has none.
    flags+=" --cfg=getrandom_backend=\"linux_getrandom\""
    flags+=" --remap-path-prefix=$PWD=godwit --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo"
    RUSTFLAGS=$flags cargo build --locked --profile dist --target "$target" --package godwit-node --bin godwit >&2
    program=${CARGO_TARGET_DIR:-target}/$target/dist/godwit
fi
[[ -x $program ]] || fail "$program is not an executable"
version=${2:-$(binary_version "$program")}
is_static=1
if readelf --program-headers --wide "$program" | grep -q INTERP; then
    is_static=
    echo "note: $program is dynamically linked, so it requires a compatible C library" >&2
fi

mkdir -p target/archive
work=$(mktemp -d target/archive/build.XXXXXX)
trap 'rm -r "$work"' EXIT
name=godwit-$version-x86_64-linux
root=$work/$name

deploy/files.sh "$program" "$root"
sed "s/@VERSION@/$version/" deploy/archive/README >"$root/README"
cp LICENSE-APACHE LICENSE-MIT "$root"
deploy/notices.sh >"$root/LIBRARIES"
if [[ -n $is_static ]]; then
    # The licence of the C library demands its text, and a way to link the program with another one.
    for text in /usr/share/doc/libc6/copyright /usr/share/common-licenses/LGPL-2.1; do
        [[ -r $text ]] || fail "required file $text not found: build the archive on Debian or Ubuntu"
    done
    cat - /usr/share/doc/libc6/copyright /usr/share/common-licenses/LGPL-2.1 >>"$root/LIBRARIES" <<END


==== GNU C Library $(ldd --version | sed -n '1s/.* //p')

The binary contains this library, under the GNU Lesser General Public License, version 2.1 or later. Its source is at
https://ftp.gnu.org/gnu/glibc/. In Godwit's source, \`deploy/archive/build.sh\` links the binary with the C library of
the build machine.

END
fi

chmod -R u=rwX,go=rX "$root"
archive=$name.tar.gz
tar --create --directory "$work" --sort=name --format=ustar --owner=0 --group=0 --numeric-owner \
    --mtime="@$SOURCE_DATE_EPOCH" "$name" | gzip "-${COMPRESSION:-9}n" >"$work/$archive"
mv "$work/$archive" target/archive
echo "target/archive/$archive"
