#!/usr/bin/env bash
# Makes target/debian/godwit_VERSION_amd64.deb from a built program, and prints its path. The same program and commit give
# the same bytes.
#   deploy/debian/build.sh [PROGRAM [VERSION]]
# PROGRAM is target/release/godwit unless given, VERSION derived from it. DEBFULLNAME and DEBEMAIL name the maintainer.
set -euo pipefail
umask 022
export LC_ALL=C TZ=UTC

program=$(realpath -m "${1:-$(dirname "$0")/../../target/release/godwit}")
cd "$(dirname "$0")/../.."
. deploy/release.sh
[[ -x $program ]] || fail "$program is not an executable: build it with \`cargo build --release\`, or specify another binary"
need dpkg-deb:dpkg dpkg-shlibdeps:dpkg-dev strip:binutils
built=$(binary_version "$program")
version=${2:-$(debian_version "$built")}
dpkg --validate-version "$version" || fail "$version is not a valid package version"
maintainer=${DEBFULLNAME:-The Godwit authors}

mkdir -p target/debian
work=$(mktemp -d target/debian/build.XXXXXX)
trap 'rm -r "$work"' EXIT
root=$work/root
share=$root/usr/share
doc=$share/doc/godwit
mkdir -p "$root/DEBIAN" "$doc"

deploy/files.sh "$program" "$root/usr"
# Where zsh finds the completions of Debian's packages.
mv "$share"/zsh/{site-functions,vendor-completions}

# The last paragraph of `copyright` waits for its text, in the format of such files.
cat deploy/debian/copyright <(sed '1,4d; s/^$/./; s/^/ /' LICENSE-MIT) >"$doc/copyright"
deploy/notices.sh >"$doc/libraries"
cat >"$doc/changelog" <<END
godwit ($version) unstable; urgency=medium

  * Release $version. See the repository's commit log for the changes.

 -- $maintainer <${DEBEMAIL:-}>  $(date -R -d "@$SOURCE_DATE_EPOCH")
END
gzip -9n "$doc"/{changelog,libraries}

# dpkg-shlibdeps reads a source package's control file, and needs nothing of it.
mkdir "$work/debian"
touch "$work/debian/control"
depends=$(cd "$work" && dpkg-shlibdeps -O root/usr/bin/godwit)
size=$(du -sk --apparent-size "$root/usr" | cut -f 1)
control=$(sed "s/@VERSION@/$version/; s/@INSTALLED_SIZE@/$size/; s/@DEPENDS@/${depends#*=}/" deploy/debian/control)
printf '%s\n' "${control/@MAINTAINER@/"$maintainer${DEBEMAIL:+ <$DEBEMAIL>}"}" >"$root/DEBIAN/control"
install -m 755 deploy/debian/{postinst,prerm,postrm} "$root/DEBIAN"
(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"

# The program writes files for its own user only.
chmod -R u=rwX,go=rX "$root"
find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
package=godwit_${version}_amd64.deb
# All releases of Debian and Ubuntu read xz.
dpkg-deb --root-owner-group -Z"${DPKG_DEB_COMPRESSOR_TYPE:-xz}" --build "$root" "$work/$package" >/dev/null
mv "$work/$package" target/debian
echo "target/debian/$package"
