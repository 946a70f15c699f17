#!/bin/bash
# Pushes the image archives of a release as IMAGE:VERSION-ARCHITECTURE, and a manifest list of them as IMAGE:VERSION.
# Needs Docker with Buildx, logged in to the registry.
#
# Usage: push-image.sh IMAGE VERSION ARCHIVE..., where each ARCHIVE is from `docker save localhost/larder:VERSION | gzip`.
set -euo pipefail

image=$1 version=$2
shift 2
loaded=localhost/larder:$version

tags=()
for archive in "$@"; do
    gunzip < "$archive" | docker load
    tag=$image:$version-$(docker image inspect --format '{{.Architecture}}' "$loaded")
    docker tag "$loaded" "$tag"
    docker push "$tag"
    tags+=("$tag")
done
docker buildx imagetools create --tag "$image:$version" "${tags[@]}"
