#!/bin/sh
# Prints the license notices of the crates that are linked into larderd and larder, for the packages and the image.
#
# Usage: notices.sh, in the root of the repository.
set -eu

cargo=${CARGO:-cargo}
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

$cargo metadata --quiet --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" > "$work/metadata"
grep -o '"manifest_path":"[^"]*"' "$work/metadata" | sed 's|.*":"||; s|/Cargo.toml"$||' > "$work/directories"
$cargo tree --quiet --locked --package larder --edges normal,no-proc-macro --prefix none --format '{p} {l}' > "$work/tree"

echo 'larderd and larder contain the following crates. A text that several crates share is printed only once.'
sed '/^larder/d; s/ (\*)$//' "$work/tree" | LC_ALL=C sort -u | while read -r name version license; do
    version=${version#v}
    directory=$(grep -F -m 1 "/$name-$version" "$work/directories")
    printf '\n======== %s %s: %s\n' "$name" "$version" "$license"
    (cd "$directory" && find . -type f ! -name '*.rs' \( -iname 'licen[cs]e*' -o -iname 'copy[ir]*' -o -iname 'notice*' \)) |
        LC_ALL=C sort > "$work/files"
    if [ ! -s "$work/files" ]; then
        echo "notices.sh: $name $version has no license file" >&2
        exit 1
    fi
    while read -r file; do
        printf '\n-------- %s\n\n' "${file#./}"
        seen=$work/$(sha256sum < "$directory/$file" | cut -d ' ' -f 1)
        if [ -e "$seen" ]; then
            cat "$seen"
        else
            cat "$directory/$file"
            echo "The same as ${file#./} of $name $version." > "$seen"
        fi
    done < "$work/files"
done
