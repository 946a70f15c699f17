#!/bin/sh
# Lists the files that the .deb and the .rpm share, and puts them into the layout of /usr. Cargo.toml adds the few files
# in which the two differ. The example `generate` must have run.
#
# Usage: stage.sh PROGRAMS STAGE, in the root of the repository. PROGRAMS is the directory with larderd and larder.
#
# STAGE gets a tree for each kind of file, because the packaging tools set modes by pattern.
set -eu

programs=$1 stage=$2
generated=target/package/share

# put DIRECTORY FILE...
put() {
    directory=$1
    shift
    install -D -m 644 -t "$stage/$directory" "$@"
}

# put_as PATH FILE [MODE]
put_as() {
    install -D -m "${3:-644}" "$2" "$stage/$1"
}

rm -rf "$stage"
for program in larder larderd; do
    put_as "programs/bin/$program" "$programs/$program" 755
    strip --strip-debug "$stage/programs/bin/$program"
    put_as "data/share/bash-completion/completions/$program" "$generated/$program.bash"
done
for script in await-memcached restart-running; do
    put_as "programs/lib/larder/$script" "packaging/$script.sh" 755
done

put data/lib/systemd/system packaging/*.service packaging/*.socket packaging/*.timer
put_as data/lib/sysusers.d/larder.conf packaging/larder.sysusers
put_as data/lib/tmpfiles.d/larder.conf packaging/larder.tmpfiles
put data/share/larder/haproxy packaging/haproxy/*.cfg
put data/share/fish/vendor_completions.d "$generated"/*.fish

for section in 1 5 8; do
    put "manual/share/man/man$section" "$generated"/*."$section"
done
doc=manual/share/doc/larder
put $doc/grafana packaging/grafana/larder.json
put $doc/prometheus packaging/prometheus/larder.rules.yml
manual=$(packaging/manual-files.sh)
for file in $manual; do
    put_as "$doc/$file" "$file"
done
packaging/notices.sh > "$stage/$doc/THIRD-PARTY-NOTICES"
