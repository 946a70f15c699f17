# larderd and larder, compatible with the official memcached image: account memcache (11211), port 11211, options as arguments.
# Build it in the root folder of the repository:
#
#     docker build -f packaging/docker/Dockerfile -t localhost/larder .
#     docker run -p 127.0.0.1:11211:11211 localhost/larder -m 256

ARG RUST_VERSION=1
FROM docker.io/library/rust:${RUST_VERSION}-slim-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked --bins \
    && strip --strip-debug target/release/larderd target/release/larder \
    && packaging/notices.sh > THIRD-PARTY-NOTICES

FROM docker.io/library/debian:bookworm-slim
# For the health checks that people write for memcached's images: nc, pidof, pgrep and ps.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends busybox netcat-openbsd procps \
    && rm -rf /var/lib/apt/lists/* \
    && ln -s /bin/busybox /usr/local/bin/pidof
# As in memcached's image, the home directory is writable, because Zulip keeps its SASL files there.
RUN groupadd --gid 11211 memcache \
    && useradd --gid 11211 --uid 11211 --shell /usr/sbin/nologin memcache \
    && install -d -o 11211 -g 11211 -m 0755 /home/memcache \
    && install -d -o 11211 -g 11211 -m 0750 /var/lib/larder
COPY --from=build /src/target/release/larderd /src/target/release/larder /usr/local/bin/
COPY LICENSE-APACHE LICENSE-MIT /usr/share/doc/larder/
COPY --from=build /src/THIRD-PARTY-NOTICES /usr/share/doc/larder/
COPY packaging/docker/larderd.conf /etc/larder/larderd.conf
COPY packaging/docker/docker-entrypoint.sh /usr/local/bin/
COPY packaging/docker/nc.sh /usr/local/bin/nc
# For commands and manifests that start memcached.
RUN ln -s larderd /usr/local/bin/memcached
# For commands and manifests that name the scripts of Bitnami's image.
RUN mkdir -p /opt/bitnami/scripts/memcached \
    && for link in /entrypoint.sh /run.sh /opt/bitnami/scripts/memcached/entrypoint.sh /opt/bitnami/scripts/memcached/run.sh; do \
        ln -s /usr/local/bin/docker-entrypoint.sh "$link" || exit; \
    done

ENV LARDER_CONFIG=/etc/larder/larderd.conf
# By number, so that Kubernetes can check that it is not root.
USER 11211
# Without a command, the entry point starts the daemon.
ENTRYPOINT ["docker-entrypoint.sh"]
EXPOSE 11211 9150
