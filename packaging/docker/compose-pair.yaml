# A primary and a standby behind HAProxy. Services in this file connect to cache:11211, this host to 127.0.0.1:11211.
#
#     docker compose -f packaging/docker/compose-pair.yaml up
x-sandbox: &sandbox
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 16384
  restart: unless-stopped

x-node: &node
  <<: *sandbox
  image: localhost/larder
  command:
    - "--memory-limit=256"
    - "--conn-limit=4096"
    - "--pair=cache-1.example,cache-2.example"
    - "--snapshot=/var/lib/larder/snapshot"
  mem_limit: 448m
  # Shutdown waits up to 10 minutes for replication to catch up, and then writes the snapshot.
  stop_grace_period: 660s
  healthcheck:
    test: ["CMD", "busybox", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:9150/readyz"]
    interval: 5s
    timeout: 5s
    # A starting node can wait 90 seconds for its peer before it resyncs. `up --wait` would give up after three checks.
    start_period: 5m

services:
  # The aliases are the names in HAProxy's configuration.
  primary:
    <<: *node
    build:
      context: ../..
      dockerfile: packaging/docker/Dockerfile
    environment:
      LARDER_ADVERTISE: cache-1.example
    volumes:
      - primary:/var/lib/larder
    networks:
      default:
        aliases: [cache-1.example]

  standby:
    <<: *node
    # The image is built for the primary.
    pull_policy: never
    environment:
      LARDER_ADVERTISE: cache-2.example
    volumes:
      - standby:/var/lib/larder
    networks:
      default:
        aliases: [cache-2.example]

  cache:
    <<: *sandbox
    image: docker.io/library/haproxy:3.0
    # The packaged configuration listens on loopback, which other containers cannot reach.
    command:
      - sh
      - -c
      - sed s/127.0.0.1:11211/:11211/ /etc/larder.cfg > /dev/shm/larder.cfg && exec haproxy -W -db -n 4096 -f /dev/shm/larder.cfg
    volumes:
      - ../haproxy/larder.cfg:/etc/larder.cfg:ro
    ports:
      - "127.0.0.1:11211:11211"
    # The image's default signal waits for clients to close their pooled connections.
    stop_signal: SIGTERM
    depends_on: [primary, standby]

volumes:
  primary:
  standby:
