#!/usr/bin/env bash
# Prints the libraries in the program, and their licences, as these demand of all who pass it on. Each text comes once.
set -euo pipefail
cd "$(dirname "$0")/.."
export LC_ALL=C CARGO_TERM_COLOR=never

libraries=$(cargo tree --locked --package godwit-node --edges normal --target x86_64-unknown-linux-gnu --prefix none \
    --format '{p} {l}' | sed 's/ (\*)$//' | awk '$3 !~ /^\(/ { $1 = $1 "-" substr($2, 2); $2 = ""; print }' | sort -u)
printf '%s\n' "The binary contains these libraries:" "$libraries"

# The directory of each.
directories=$(cargo metadata --locked --format-version 1 --filter-platform x86_64-unknown-linux-gnu |
    grep -o '"manifest_path":"[^"]*"' | cut -d '"' -f 4 | sed 's,/Cargo.toml$,,' |
    awk -F / 'NR == FNR { split($0, words, " "); is_there[words[1]] = 1; next } is_there[$NF]' <(echo "$libraries") -)

# Licences of C libraries lie a directory deeper.
xargs -d '\n' sh -c 'find "$@" -maxdepth 2 -type f -size +0 -not -name "*.rs" \( -iname "licen[cs]e*" -o \
    -iname "copying*" -o -iname "copyright*" -o -iname "notice*" \) -exec md5sum {} +' sh <<<"$directories" |
    sort -k 2 | awk '
        { library = $2; sub(/.*\/registry\/src\/[^\/]*\//, "", library); sub(/\/.*/, "", library) }
        !($1 in file) { order[++count] = $1; file[$1] = $2 }
        { names[$1] = names[$1] " " library }
        END {
            for (i = 1; i <= count; i++) {
                print "\n\n====" names[order[i]] "\n"
                while ((getline line < file[order[i]]) > 0) print line
                close(file[order[i]])
            }
        }'

# The library of the language itself.
notices=$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html
printf '\n\n====%s\n\n' " rust-std: Apache-2.0 OR MIT"
[[ ! -r $notices ]] || sed "s/<[^>]*>//g; s/&quot;\|&#34;/\"/g; s/&#39;\|&#x27;/'/g; s/&lt;\|&#60;/</g; s/&gt;\|&#62;/>/g; s/&amp;/\&/g; s/ *\$//" \
    "$notices" | cat -s
