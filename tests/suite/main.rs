//! End-to-end tests: larderd processes, real sockets, real clients.
//!
//! One file per feature; shared helpers are in `support`. Tests wait for conditions instead of
//! sleeping, use free ports, and never assert a duration.
//!
//! # Environment variables
//!
//! * `LARDER_ORACLE=FILE`: compare with this memcached instead of the one in `PATH`.
//! * `LARDER_DAEMON=FILE`: test this `larderd`, such as a release build.
//! * `LARDER_HAPROXY=FILE`: put this HAProxy in front of pairs instead of the one in `PATH`.
//! * `LARDER_TRANSCRIPT=WORD`: run only transcripts with this word in their name.
//! * `LARDER_SEED=N`: seed of the random requests that are compared with memcached, of the simulations, of random
//!   traffic, and of the fault histories of a pair.
//! * `LARDER_PAIR_EPISODES=N`: fault episodes of a pair in `make soak`, default 200.
//! * `LARDER_NODE_CHANGES=N`: simulated rebalances, default 10,000. Set it with `make soak NODE_CHANGES=N`.
//! * `LARDER_COPY_HISTORIES=N`, `LARDER_COPY_NODE_CHANGES=N`: simulated fault histories and rebalances with
//!   replication. `make soak` runs 100,000 and 10,000.
//! * `LARDER_SESSIONS=N`, `LARDER_FULL_CACHE_MB=N`, `LARDER_WRITES_PER_SECOND=N`, `LARDER_WRITE_SECONDS=N`: sizes of
//!   the large replication tests of `make soak`, default 1,500,000, 64, 100,000 and 10.
//! * `LARDER_CLIENT_SESSIONS=N`: sessions in the failover tests with real client libraries, default 1,000. `make soak`
//!   runs 10,000.
//! * `LARDER_TRAFFIC=SETTING:SEED`: repeat this random traffic.
//! * `LARDER_TRAFFIC_SECONDS=N`: duration of mixed random traffic, default 20. Set it with `make soak
//!   TRAFFIC_SECONDS=N`.
//! * `LARDER_TRAFFIC_COMMANDS=N`: commands of cold random traffic, default 300,000. Set it with `make soak
//!   TRAFFIC_COMMANDS=N`.
//! * `LARDER_TEST_TIMEOUT_S=N`: timeout of every wait in seconds, default 120.
//! * `LARDER_RETENTION_SEEDS=N`: workloads in each search for violations of the retention rule.
//! * `LARDER_KILLS=N`: restarts under load.
//! * `LARDER_CHURN_MIB=N`: data written in the eviction test.
//! * `LARDER_DEFAULT_TIMES=1`: test clusters on etcd with default intervals.
//! * `LARDER_REQUIRE_DEPS=1`: fail if a program is missing, instead of skipping the test.
//! * `PROPTEST_CASES=N`: random runs of the store against a map.
//! * `PROPTEST_RNG_SEED=N`: seed of these runs, default 1.
#![allow(dead_code, reason = "support offers more than each build needs")]
#![allow(clippy::disallowed_methods, reason = "tests may panic without threads")]

mod acl;
mod admin;
mod authentication;
mod binary;
mod cli_authentication;
mod cli_connect;
mod cli_diagnostics;
mod cli_dump_load;
mod cli_general;
mod cli_items;
mod cli_prompt;
mod cli_terminal;
mod client_list;
mod cluster;
mod command_log;
mod compression;
mod connections;
mod container;
mod daemonize;
mod denial_of_service;
mod deprecated_names;
mod differential;
mod discovery;
mod discovery_clients;
mod discovery_dns;
mod expiry;
mod fd_store;
mod flash;
mod guides;
mod health_log;
mod in_process_server;
mod incidents;
mod key_stats;
mod known_vulnerabilities;
mod late_clock;
mod memcached_files;
mod memory_limit;
mod monitoring;
mod operator_access;
mod package;
mod page;
mod process;
mod public_names;
mod refill;
mod released_answers;
mod replaces_memcached;
mod retention;
mod sasl;
mod snapshot;
mod stampede;
mod stored_files;
mod support;
mod systemd;
mod text_files;
mod third_party_clients;
mod third_party_suites;
mod thread_shortage;
mod tls;
mod tls_clients;
mod traffic;
mod transcripts;
mod transcripts_in_process;
mod truncation;
mod upgrade;
mod warm_restart;
mod watch;
