#!/usr/bin/env bash
# Puts a program and the files that belong to it below a directory such as /usr: units, completions, manual pages.
#   deploy/files.sh PROGRAM DIRECTORY
set -euo pipefail
umask 022
export LC_ALL=C

program=$(realpath "$1")
root=$(realpath -m "$2")
cd "$(dirname "$0")/.."

install -D -m 755 "$program" "$root/bin/godwit"
strip --remove-section=.comment --remove-section=.note "$root/bin/godwit"
install -D -m 644 -t "$root/lib/systemd/system" deploy/godwit.service deploy/godwit-shutdown.service

completions() {
    mkdir -p "$root/share/$2"
    "$program" completions "$1" >"$root/share/$2/$3"
}
completions bash bash-completion/completions godwit
completions zsh zsh/site-functions _godwit
completions fish fish/vendor_completions.d godwit.fish

mkdir -p "$root/share/man/man1"
"$program" man-pages "$root/share/man/man1"
gzip -9n "$root"/share/man/man1/*
