# One cache for the services in this file and for this host:
#
#     docker compose -f packaging/docker/compose.yaml up
services:
  cache:
    build:
      context: ../..
      dockerfile: packaging/docker/Dockerfile
    image: localhost/larder
    command:
      - "--memory-limit=256"
      - "--conn-limit=4096"
    ports:
      - "127.0.0.1:11211:11211"
    mem_limit: 384m
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ulimits:
      nofile: 8192
    healthcheck:
      # Fails while applications are refused at the connection limit. Authenticates if MEMCACHED_PASSWORD is set.
      test: ["CMD", "docker-entrypoint.sh", "larder", "ping"]
      interval: 10s
      timeout: 5s
    restart: unless-stopped
