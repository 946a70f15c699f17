#!/bin/sh
# Builds the images that image.sh and compose.sh need with podman, without a container registry and without compiling:
#
# * localhost/larder: the last stage of the Dockerfile, with ROOT in place of Debian's image and the binaries and
#   notices in PROGRAMS.
# * localhost/memcached: Debian's memcached, set up like the official image.
# * The image of HAProxy that compose-pair.yaml names: Debian's HAProxy, whatever its version, set up like the official image.
#
# These names replace real images, so only image-test.sh should run this script, with its temporary storage.
#
# Usage: offline-images.sh ROOT PROGRAMS, where ROOT is a tar archive of a minimal Debian.
set -eu

root=$1 programs=$2
source=$(dirname "$0")/../..
base=localhost/base
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

podman import --quiet --change ENV=PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$root" "$base"

mkdir -p "$scratch/build/src/target/release"
strip --strip-debug -o "$scratch/build/src/target/release/larderd" "$programs/larderd"
strip --strip-debug -o "$scratch/build/src/target/release/larder" "$programs/larder"
cp "$programs/THIRD-PARTY-NOTICES" "$scratch/build/src"
{
    echo "FROM $base"
    sed '1,/^FROM .*debian:/d' "$source/packaging/docker/Dockerfile"
} > "$scratch/Dockerfile"
podman build --quiet --network host --build-context "build=$scratch/build" --file "$scratch/Dockerfile" --tag localhost/larder "$source"

mkdir "$scratch/memcached"
cat > "$scratch/memcached/Dockerfile" << END
FROM $base
RUN groupadd --gid 11211 memcache && useradd --gid 11211 --uid 11211 --create-home memcache
RUN apt-get update && apt-get install --yes --no-install-recommends libsasl2-modules memcached
USER memcache
ENTRYPOINT ["sh", "-c", "case \$1 in -*) set -- memcached \"\$@\" ;; esac; exec \"\$@\"", "sh"]
END
podman build --quiet --network host --tag localhost/memcached "$scratch/memcached"

mkdir "$scratch/haproxy"
cat > "$scratch/haproxy/Dockerfile" << END
FROM $base
RUN apt-get update && apt-get install --yes --no-install-recommends haproxy
STOPSIGNAL SIGUSR1
USER haproxy
END
haproxy=$(grep -o 'docker.io/library/haproxy:.*' "$source/packaging/docker/compose-pair.yaml")
podman build --quiet --network host --tag "$haproxy" "$scratch/haproxy"
