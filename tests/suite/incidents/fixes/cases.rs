//! The fixes that name a setting or a command of a single server, and the loads that call for them.

use super::Action::{Configure, Larder, Permit};
use super::{Case, Trial, follow};
use crate::acl::log_in;
use crate::support::Client;
use crate::support::values::{document, incompressible};

/// Each row has the options, a preparation and a load, then the words of the fix, and what an operator makes of them.
macro_rules! cases {
    ($($name:ident: $options:literal, $prepare:expr, $load:expr; $fix:literal => $action:expr;)*) => {$(
        #[test]
        fn $name() {
            follow(&Case { options: $options, prepare: $prepare, load: $load, fix: $fix, action: $action });
        }
    )*};
}

cases! {
    more_memory: "-m 8", nothing, working_set;
        "raise -m" => Configure("-m 64");
    undoing_cache_memlimit: "-m 64", |it| it.ask("cache_memlimit 8\r\n", "OK\r\n"), working_set;
        "`larder tune cache_memlimit 64`" => Larder("tune cache_memlimit 64");
    compression: "-m 8; -o no_compress", nothing, compressible_working_set;
        "set `-o compress`" => Configure("-m 8; -o compress");
    larger_items: "", nothing, oversized_values;
        "raise -I, or have the client" => Configure("-I 2m");
    evictions_in_a_full_cache: "-m 8; -M", nothing, working_set;
        "allow evictions (remove -M or" => Configure("-m 8");
    a_policy_that_evicts_in_a_full_cache: "-m 8; --lru-policy noeviction", nothing, working_set;
        "or --lru-policy noeviction) if" => Configure("-m 8");
    evictions: "-M", nothing, nothing;
        "remove -M or" => Configure("");
    a_policy_that_evicts: "--lru-policy noeviction", nothing, nothing;
        "or --lru-policy noeviction, unless" => Configure("");
    evictions_for_a_policy: "-M; --lru-policy s3fifo", nothing, nothing;
        "remove -M if" => Configure("--lru-policy s3fifo");
    finer_classes: "-m 1; -I 512k; --snapshot DIR/items", nothing, padded_values;
        "use -f" => Configure("-m 1; -I 512k; --snapshot DIR/items; -f NUMBER");
    a_fitting_class: "-m 1; -I 512k; --snapshot DIR/items; -o slab_sizes=100-900", nothing, padded_values;
        "; add" => Configure("-m 1; -I 512k; --snapshot DIR/items; -o slab_sizes=100-NUMBER-900");
    one_source_of_classes: "-f 2; -o slab_sizes=100-900; --snapshot DIR/items", nothing, nothing;
        "remove -f or -o slab_sizes" => Configure("-f 2; --snapshot DIR/items");
    page_moves: "-m 16; -o no_slab_reassign", fill_another_class, working_set;
        "set -o slab_reassign,slab_automove=1" => Configure("-m 16; -o slab_reassign,slab_automove=1");
    automatic_page_moves: "-m 16; -o slab_automove=0", fill_another_class, working_set;
        "`larder tune slabs automove 1`" => Larder("tune slabs automove 1");
    lru_threads: "-o no_lru_crawler,no_lru_maintainer", nothing, nothing;
        "remove -o no_lru_crawler,no_lru_maintainer" => Configure("");
    undoing_lru_crawler_disable: "", |it| it.ask("lru_crawler disable\r\n", "OK\r\n"), nothing;
        "`larder tune lru_crawler enable`" => Larder("tune lru_crawler enable");
    queues_for_s3fifo: "--lru-policy s3fifo; -o no_lru_maintainer", nothing, nothing;
        "remove -o no_lru_maintainer, or" => Configure("--lru-policy s3fifo");
    undoing_lru_mode_flat: "--lru-policy s3fifo", |it| it.ask("lru mode flat\r\n", "OK\r\n"), nothing;
        "`larder tune lru mode segmented`" => Larder("tune lru mode segmented");
    no_temporary_ttl: "--lru-policy volatile-ttl; -o temporary_ttl=5", nothing, nothing;
        "remove -o temporary_ttl" => Configure("--lru-policy volatile-ttl");
    another_policy: "--lru-policy volatile-ttl; -o temporary_ttl=5", nothing, nothing;
        "choose another --lru-policy" => Configure("--lru-policy allkeys-lru; -o temporary_ttl=5");
    compression_beside_flash: "-o ext_page_size=2,ext_path=DIR/flash:32m,ext_item_size=32", nothing, nothing;
        "raise -o ext_item_size" => Configure("-o ext_page_size=2,ext_path=DIR/flash:32m,ext_item_size=512");
    fewer_threads: "-t TOO_MANY", nothing, nothing;
        "set -t" => Configure("-t NUMBER");
    more_connections: "-c 30", nothing, busy_pool;
        "raise -c" => Configure("-c 100");
    an_idle_timeout: "-c 30", nothing, idle_pool;
        "-o idle_timeout=SECONDS" => Configure("-c 30; -o idle_timeout=500");
    killing_idle_clients: "-c 30", nothing, idle_pool;
        "`larder clients kill 127.0.0.1`" => Larder("clients kill 127.0.0.1");
    larger_buffers: "-t 1; -o read_buf_mem_limit=1", nothing, long_multigets;
        "raise -o read_buf_mem_limit" => Configure("-t 1; -o read_buf_mem_limit=64");
    larger_log_buffers: "-o watcher_logbuf_size=1,worker_logbuf_size=1", nothing, watched_gets;
        "raise -o watcher_logbuf_size" => Configure("-o watcher_logbuf_size=1024,worker_logbuf_size=1024");
    no_repeated_flushes: "", nothing, flushes;
        "-F disables the command" => Configure("-F");
    stale_while_revalidate: "", nothing, stampede;
        "--grace PREFIX=SECONDS" => Configure("--grace page:=600");
    request_coalescing: "", nothing, stampede;
        "--wait PREFIX=MILLISECONDS" => Configure("--wait page:=60000");
    releasing_a_lock: "", |it| it.ask("add lock 0 0 1\r\nx\r\n", "STORED\r\n"), locking;
        "`larder delete lock`" => Larder("delete lock");
    no_remote_flushes: "-l 0.0.0.0:PORT", nothing, nothing;
        "disable the command: -F" => Configure("-l 0.0.0.0:PORT; -F");
    no_udp: "-l 0.0.0.0:PORT; -U -1", nothing, nothing;
        "disable UDP: -U 0" => Configure("-l 0.0.0.0:PORT; -U 0");
    authentication: "-l 0.0.0.0:PORT", nothing, nothing;
        "require authentication (-Y FILE" => Configure("-l 0.0.0.0:PORT; -Y DIR/users");
    encryption: "-l 0.0.0.0:PORT; -Y DIR/users", nothing, nothing;
        "move to TLS: --tls preferred" => Configure("-l 0.0.0.0:PORT; -Y DIR/users; -Z; -o TLS_FILES");
    a_permission: "-Y DIR/users; user app +@write", nothing, gets_of_a_user;
        "grant the user the command" => Permit("user app +@read +@write");
    a_higher_rate: "-Y DIR/users; user app +@read rate=1", nothing, gets_of_a_user;
        "raise the user's rate=" => Permit("user app +@read rate=100000");
    more_connections_for_a_user: "-Y DIR/users; user app +@read conns=1", nothing, logins;
        "raise the user's conns=" => Permit("user app +@read conns=100");
    no_prefix_acls: "-Y DIR/users; user app +@read ~app:*", nothing, nothing;
        "remove the ~PREFIX* patterns" => Permit("user app +@read");
}

const fn nothing<T>(_: &mut T) {}

/// Reads these keys, and stores those that are missing.
fn cache_aside<'v>(
    client: &mut Client,
    prefix: &str,
    count: usize,
    value: impl Fn(usize) -> &'v str,
) {
    for number in 0..count {
        if client.command(&format!("mg {prefix}:{number}")) == "EN" {
            let value = value(number);
            client.command(&format!("ms {prefix}:{number} {}\r\n{value}", value.len()));
        }
    }
}

/// Needs 10 MiB.
fn working_set(trial: &mut Trial) {
    let value = incompressible(8192);
    cache_aside(&mut trial.site.client, "page", 1280, |_| &value);
}

fn compressible_working_set(trial: &mut Trial) {
    cache_aside(&mut trial.site.client, "page", 1280, |number| {
        document(number, 8192)
    });
    // Memory is judged only after ten minutes.
    trial.site.client.ask("debugtime +150\r\n", "OK\r\n");
}

fn padded_values(trial: &mut Trial) {
    let noise = incompressible(2500 * 428);
    cache_aside(&mut trial.site.client, "row", 2500, |number| {
        &noise[number * 428..][..428]
    });
}

fn fill_another_class(client: &mut Client) {
    let value = incompressible(100_000);
    cache_aside(client, "old", 140, |_| &value);
}

fn oversized_values(trial: &mut Trial) {
    let value = "x".repeat(1_100_000);
    cache_aside(&mut trial.site.client, "catalog", 10, |_| &value);
}

fn idle_pool(trial: &mut Trial) {
    if trial.round == 0 {
        busy_pool(trial);
    }
    trial.site.client.ask("debugtime +200\r\n", "OK\r\n");
}

fn busy_pool(trial: &mut Trial) {
    trial.held.resize_with(25, || trial.site.server.connect());
    trial.held.iter_mut().for_each(Client::sync);
}

fn long_multigets(trial: &mut Trial) {
    let mut client = trial.site.server.connect();
    client.send(format!("get{}\r\nquit\r\n", " witness".repeat(3000)));
    client.rest();
}

fn watched_gets(trial: &mut Trial) {
    let mut watcher = trial.site.server.connect();
    watcher.ask("watch fetchers\r\n", "OK\r\n");
    trial
        .site
        .client
        .ask("mg k\r\n".repeat(500), "EN\r\n".repeat(500));
    watcher.line();
}

fn flushes(trial: &mut Trial) {
    trial.site.store_pages();
    trial.site.client.command("flush_all");
    trial.site.request_pages("page");
}

/// Forty clients ask for a page that has just expired, and each of them that misses stores it.
fn stampede(trial: &mut Trial) {
    trial.held.resize_with(40, || trial.site.server.connect());
    let operator = &mut trial.site.client;
    let before = operator.stat("bytes_read");
    for client in &mut trial.held {
        client.send("get page:front\r\n");
    }
    operator.await_stat("bytes_read", |now| now >= before + 40 * 16);
    let store = |client: &mut Client| client.ask("ms page:front 1 T9\r\nx\r\n", "HD\r\n");
    store(operator);
    for client in &mut trial.held {
        match &*client.line() {
            "END" => store(client),
            _ => client.expect("x\r\nEND\r\n"),
        }
    }
    operator.ask("mg witness\r\n".repeat(1000), "HD\r\n".repeat(1000));
}

fn locking(trial: &mut Trial) {
    let client = &mut trial.site.client;
    if client.command("add lock 0 0 1\r\nx") == "STORED" {
        client.ask("delete lock\r\n", "DELETED\r\n");
    }
}

fn gets_of_a_user(trial: &mut Trial) {
    let mut client = trial.site.server.connect();
    log_in(&mut client, "app", "secret");
    for _ in 0..100 {
        client.command("mg witness");
    }
}

fn logins(trial: &mut Trial) {
    trial.held = (0..15).map(|_| trial.site.server.connect()).collect();
    for client in &mut trial.held {
        client.command("set _ 0 0 10\r\napp secret");
    }
}
