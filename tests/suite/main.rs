//! End-to-end tests: larderd processes, real sockets, real clients.
//!
//! One file per feature; shared helpers are in `support`. Tests wait for conditions instead of
//! sleeping, use free ports, and never assert a duration.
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
