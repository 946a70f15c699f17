//! Memory use: the `-m` limit, idle connections, and clients that never read.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use larder::limits::{COPY_SIZE_MAX, OUTPUT_SIZE_HIGH};
use larder_base::util::host_memory::kib;
use rustix::process::Signal;
use socket2::{Domain, SockAddr, Socket, Type};

use crate::support::large_pages::run_with_large_pages;
use crate::support::process::{
    anonymous_size, committed_size, huge_page_allowance, reserve_descriptors, resident_growth,
    settled_size, wait_until,
};
use crate::support::random::SeededRandom;
use crate::support::scale::{everyday_or, scaled};
use crate::support::tier::skip;
use crate::support::values::{document, incompressible};
use crate::support::{Client, NO_EVICTION, Server, path_text, text_file};

/// Maximum resident memory of an idle connection, in bytes.
const IDLE_CONNECTION_SIZE_MAX: u64 = 512;

/// Maximum anonymous memory of a full server: `-m`, 5 % and 3 MiB. It leaves out the code, which is large in a debug
/// build.
fn bound(limit_mib: u64) -> u64 {
    (limit_mib << 20) / 100 * 105 + (3 << 20) + huge_page_allowance()
}

/// MiB written in the churn test.
fn churn_mib() -> usize {
    scaled(everyday_or(150, 400), 1024, 4096)
}

/// Any part of a value identifies its key. Even keys have values that shrink, and odd keys fill the cache.
fn value_of(key: usize, size: usize) -> Vec<u8> {
    static NOISE: LazyLock<String> = LazyLock::new(|| incompressible(2 << 20));
    if key % 2 == 1 {
        return NOISE.as_bytes()[key..][..size].to_vec();
    }
    let unit = format!("{key:08};");
    unit.bytes().cycle().take(size).collect()
}

/// A size with uniformly distributed magnitude, up to the largest item.
fn any_size(random: &mut SeededRandom) -> usize {
    let magnitude = random.below(20);
    let largest = (2_usize << magnitude).min(1_048_000);
    1 + random.below(largest)
}

#[test]
fn churn_of_all_sizes_respects_the_limit_and_keeps_values_intact() {
    const LIMIT_MIB: u64 = 64;
    const KEY_COUNT: usize = 200_000;
    let server = Server::start(&["-m", "64"]);
    let mut client = server.connect();
    let mut probe = server.connect();
    let mut random = SeededRandom::from_seed(1);
    let mut sizes = std::collections::HashMap::new();
    let mut written = 0;
    let mut highest = 0;
    let mut longest_wait = Duration::ZERO;
    while written < churn_mib() << 20 {
        let mut batch = Vec::new();
        let mut keys = Vec::new();
        while batch.len() < 1 << 20 {
            let key = random.below(KEY_COUNT);
            let size = any_size(&mut random);
            batch.extend_from_slice(format!("set key{key} 0 0 {size} noreply\r\n").as_bytes());
            batch.extend_from_slice(&value_of(key, size));
            batch.extend_from_slice(b"\r\n");
            sizes.insert(key, size);
            keys.push(key);
        }
        written += batch.len();
        client.send(&batch);
        client.sync();
        let asked = Instant::now();
        probe.sync();
        longest_wait = longest_wait.max(asked.elapsed());
        let key = keys[random.below(keys.len())];
        check(&mut probe, key, sizes[&key]);
        highest = highest.max(anonymous_size(server.pid()));
    }
    println!("longest wait of a probe: {longest_wait:?}; highest anonymous memory {highest}");
    assert!(client.stat("evictions") > 0, "the cache was never full");
    assert!(client.stat("bytes") <= LIMIT_MIB << 20);
    let bound = bound(LIMIT_MIB);
    assert!(highest <= bound, "{highest} bytes, more than {bound}");
    assert_eq!(client.stat("store_no_memory"), 0);
}

#[test]
fn prepends_to_a_very_large_value_stay_within_the_limit() {
    let server = Server::start(&["-m64", "-I16m", "-t4", "-o", "no_compress"]);
    let value = "v".repeat(9_000_000);
    let set = |key: usize| format!("set key{key} 0 0 {}\r\n{value}\r\n", value.len());
    for key in (0..8).rev() {
        server.connect().ask(set(key), "STORED\r\n");
    }
    // Several workers get a turn, and each has an allocator of its own.
    let mut clients: Vec<Client> = (0..8).map(|_| server.connect()).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        client.ask(format!("prepend key0 0 0 1\r\n{number}\r\n"), "STORED\r\n");
    }
    let size = anonymous_size(server.pid());
    assert!(size <= bound(64), "{size} bytes, more than {}", bound(64));
    clients[0].ask(
        "mg key0 v\r\n",
        format!("VA 9000008\r\n76543210{value}\r\n"),
    );
}

/// Checks that the item was evicted or has the stored value.
fn check(client: &mut Client, key: usize, size: usize) {
    client.send(format!("get key{key}\r\n"));
    let head = client.line();
    if head == "END" {
        return;
    }
    assert_eq!(head, format!("VALUE key{key} 0 {size}"));
    let value = client.take(size);
    assert!(value == value_of(key, size), "key{key} has a wrong value");
    client.expect("\r\nEND\r\n");
}

#[test]
fn cache_memlimit_releases_and_takes_memory() {
    let server = Server::start(&["-m", "128"]);
    let mut client = server.connect();
    let fill = |client: &mut Client, count: usize| {
        let value = incompressible(100_000);
        for batch in 0..count / 10 {
            let sets: String = (0..10)
                .map(|n| format!("set k{batch}-{n} 0 0 100000 noreply\r\n{value}\r\n"))
                .collect();
            client.send(sets);
            client.sync();
        }
    };
    fill(&mut client, 1500);
    assert!(anonymous_size(server.pid()) > 100 << 20);
    client.ask("cache_memlimit 32\r\n", "OK\r\n");
    assert_eq!(client.stat("limit_maxbytes"), 32 << 20);
    let bound = bound(32);
    let shrunk = wait_until(|| anonymous_size(server.pid()) <= bound);
    let size = anonymous_size(server.pid());
    assert!(shrunk, "{size} bytes, more than {bound}");
    client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    client.ask("cache_memlimit 128\r\n", "OK\r\n");
    fill(&mut client, 1000);
    assert!(client.stat("curr_items") > 700);
}

#[test]
fn a_kernel_with_large_pages_keeps_items_and_limits() {
    run_with_large_pages(&[
        "memory_limit::cache_memlimit",
        "stored_files::memory::memory_",
        "warm_restart::",
    ]);
}

/// Without room for its heap, a worker maps a page for each allocation, and the process soon aborts.
#[test]
fn a_limited_address_space_has_room_for_the_heap_and_for_a_higher_limit() {
    let server = Server::start_after("ulimit -v 1048576", &["-m", "64", "-t", "2"]);
    server.connect().ask("cache_memlimit 200\r\n", "OK\r\n");
    // Each thread reserves its heap when it first runs.
    settled_size(server.pid());
    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).expect("a process");
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:"));
    let used_kib: u64 = size.unwrap().trim_end_matches("kB").trim().parse().unwrap();
    assert!(used_kib < (1024 - 64) << 10, "no room for another heap");
}

/// Whether the last heap leaves enough depends on the remainder, so the sizes cover the 64 MiB of one heap.
#[test]
fn heaps_do_not_use_up_a_tight_address_space() {
    let value = incompressible(250_000);
    for space_mib in [400, 416, 432, 448] {
        let script = format!("ulimit -v {}", space_mib << 10);
        let server = Server::start_after(&script, &["-m", "32", "-t", "8"]);
        let mut clients: Vec<_> = (0..32).map(|_| server.connect()).collect();
        for number in 0..200 {
            let set = format!("set key:{number} 0 0 {}\r\n{value}\r\n", value.len());
            clients[number % 32].ask(set, "STORED\r\n");
        }
        let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
        let used_mib = kib(&status, "VmSize:") >> 10;
        assert!(used_mib + 128 < space_mib, "{used_mib} of {space_mib} MiB");
    }
}

#[test]
fn many_workers_on_few_cores_leave_address_space_for_a_higher_limit() {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap();
    let cores = cpus.lines().filter(|line| line.starts_with("processor"));
    let cores = cores.count();
    if cores > 8 {
        skip("this host has a heap for nearly every worker");
        return;
    }
    // malloc reserves at most 512 MiB per core.
    let script = format!("ulimit -v {}", (cores * 512 + 1400) << 10);
    let server = Server::start_after(&script, &["-m", "64", "-t", "64"]);
    server.connect().ask("cache_memlimit 1000\r\n", "OK\r\n");
}

#[test]
fn huge_pages_are_used_only_where_they_are_small_beside_the_limit() {
    if !Path::new("/sys/kernel/mm/transparent_hugepage").exists() {
        skip("this kernel has no huge pages");
        return;
    }
    for (limit_mib, expected) in [("8", " nh"), ("16384", " hg")] {
        let server = Server::start(&["-m", limit_mib]);
        let maps = fs::read_to_string(format!("/proc/{}/smaps", server.pid())).expect("a process");
        let values = |name| maps.lines().filter_map(move |line| line.strip_prefix(name));
        let size = |text: &str| text.trim_end_matches("kB").trim().parse::<u64>().ok();
        let sizes = values("Size:").map(size);
        // Items have the largest mapping.
        let largest = sizes.zip(values("VmFlags:")).max();
        let (_, flags) = largest.expect("mappings");
        assert!(flags.contains(expected), "-m {limit_mib}: {flags}");
    }
}

#[test]
fn without_evictions_a_full_cache_returns_errors() {
    for option in NO_EVICTION {
        let server = Server::start(&[option, "-m", "8"]);
        let mut client = server.connect();
        let value = incompressible(10_000);
        let mut full = 0;
        for n in 0..1500 {
            client.send(format!("set k{n} 0 0 10000\r\n{value}\r\n"));
            match client.line().as_str() {
                "STORED" => {}
                "SERVER_ERROR out of memory storing object" => full += 1,
                other => panic!("{other:?}"),
            }
        }
        assert!(full > 500, "{full}");
        assert_eq!(client.stat("evictions"), 0);
        assert_eq!(client.stat("store_no_memory"), full);
        client.ask(
            "get k1\r\n",
            format!("VALUE k1 0 10000\r\n{value}\r\nEND\r\n"),
        );
        // Deleted items make room.
        for n in 0..100 {
            client.send(format!("delete k{n}\r\n"));
            client.line();
        }
        client.ask(format!("set k1 0 0 10000\r\n{value}\r\n"), "STORED\r\n");
    }
}

#[test]
fn without_evictions_a_full_cache_accepts_rewrites() {
    for option in NO_EVICTION {
        // The first size is received in one piece, and the second is written to the store as it arrives.
        for size in [4000, 100_000] {
            let server = Server::start(&[option, "-m", "8"]);
            let mut client = server.connect();
            let text = incompressible(size + 2);
            let set = |key: usize, version: usize, flag: &str| {
                format!("ms k{key} {size} {flag}\r\n{}", &text[version..][..size])
            };
            let count = (0..).take_while(|key| client.command(&set(*key, 0, "")) == "HD");
            let count = count.count();
            for version in 1..=2 {
                for key in 0..count {
                    client.send(set(key, version, "q") + "\r\n");
                }
                client.sync();
            }
            for key in 0..count {
                let reply = format!("VA {size}\r\n{}\r\n", &text[2..]);
                client.ask(format!("mg k{key} v\r\n"), reply);
            }
        }
    }
}

#[test]
fn without_evictions_compressed_values_can_be_saved_again() {
    for size in [6000, 100_000] {
        let server = Server::start(&["-M", "-m", "8"]);
        let mut client = server.connect();
        let value = document(0, 1500).repeat(size / 1500 + 1);
        let set = |key: usize| format!("ms k{key:05} {size}\r\n{}\r\n", &value[..size]);
        let mut loader = server.connect();
        let mut is_stored =
            |key: &usize| loader.command(set(*key).trim_end_matches("\r\n")) == "HD";
        // Background compression needs a little free memory to begin with.
        let early_count = (13 << 19) / size;
        assert!((0..early_count).all(|key| is_stored(&key)));
        assert!(wait_until(|| {
            let count = client.find_stat("stats larder", "compressed_items");
            count.and_then(|it| it.parse::<usize>().ok()) >= Some(10)
        }));
        let count = early_count + (early_count..).take_while(is_stored).count();
        for key in 0..count.min(200) {
            let request = set(key);
            let (start, rest) = request.split_at(if key % 2 == 0 { 100 } else { 0 });
            client.send(start);
            // A new item must not take the memory of the one that is being replaced.
            server
                .connect()
                .command(set(count + key).trim_end_matches("\r\n"));
            client.ask(rest, "HD\r\n");
            client.ask(
                format!("mg k{key:05} v\r\n"),
                format!("VA {size}\r\n{}\r\n", &value[..size]),
            );
        }
    }
}

#[test]
fn without_evictions_a_limit_below_the_memory_in_use_is_refused() {
    for option in NO_EVICTION {
        let server = Server::start(&[option, "-m", "32"]);
        let mut client = server.connect();
        let value = incompressible(100_000);
        for key in 0..120 {
            client.ask(format!("ms k{key} 100000\r\n{value}\r\n"), "HD\r\n");
        }
        let reply = client.command("cache_memlimit 8");
        assert!(reply.ends_with("delete items first"), "{reply}");
        assert_eq!(client.stat("limit_maxbytes"), 32 << 20);
        client.ask("cache_memlimit 16\r\n", "OK\r\n");
        assert_eq!(client.stat("curr_items"), 120);
        client.ask("flush_all\r\n", "OK\r\n");
        assert!(wait_until(|| client.command("cache_memlimit 8") == "OK"));
    }
}

#[test]
fn a_touch_that_lacks_memory_after_a_change_to_noeviction_is_an_error() {
    let settings = text_file("");
    let config = path_text(settings.path());
    let server = Server::start(&["-v", "-m", "2", "-o", "no_compress", "--config", config]);
    let mut client = server.connect();
    let set = |key: usize| format!("ms k{key} {}\r\n{}", key % 100, "v".repeat(key % 100));
    client.ask_all((0..1000).map(|key| (set(key) + "\r\n", "HD\r\n".to_owned())));
    fs::write(settings.path(), "lru-policy noeviction\n").expect("a file");
    server.signal(Signal::HUP);
    assert!(wait_until(|| server.log().contains("settings reloaded")));
    for key in 1000..50_000 {
        client.send(set(key).replacen("\r\n", " q\r\n", 1) + "\r\n");
        if key % 1000 == 999 {
            client.send("mn\r\n");
            while client.line() != "MN" {}
        }
    }
    let refused = (0..1000).find(|key| client.command(&format!("touch k{key} 900")) != "TOUCHED");
    let key = refused.expect("an item without room for an expiry");
    let error = "SERVER_ERROR out of memory storing object\r\n";
    client.ask(format!("touch k{key} 900\r\n"), error);
    client.ask(format!("mg k{key} T900\r\n"), error);
    client.ask(format!("gat 900 k{key} k{key}\r\n"), "END\r\n");
    client.ask(format!("mg k{key} t\r\n"), "HD t-1\r\n");
    assert_eq!(client.stat("evictions"), 0);
}

#[test]
fn an_idle_connection_uses_at_most_512_bytes() {
    const COUNT: u64 = 10_000;
    let Some(_descriptors) = reserve_descriptors(COUNT) else {
        return;
    };
    let server = Server::start(&["-c", "11000"]);
    let mut witness = server.connect();
    let mut clients = Vec::new();
    let mut size_with = |count: u64| {
        for n in clients.len() as u64..count {
            let mut client = server.connect();
            if n % 2 == 0 {
                client.ask("get none\r\n", "END\r\n");
            }
            clients.push(client);
        }
        witness.await_stat("curr_connections", |now| now > count);
        settled_size(server.pid());
        anonymous_size(server.pid())
    };
    // The first clients also make each worker allocate the buffers and tables that all its connections share.
    let first_count = COUNT / 10;
    let before = size_with(first_count) + huge_page_allowance();
    let each = size_with(COUNT).saturating_sub(before) / (COUNT - first_count);
    println!("{each} bytes each");
    assert!(each < IDLE_CONNECTION_SIZE_MAX, "{each} bytes each");
}

#[test]
fn clients_that_never_read_values_use_bounded_memory() {
    const COUNT: u64 = 1000;
    let Some(_descriptors) = reserve_descriptors(COUNT) else {
        return;
    };
    let server = Server::start(&["-c", "2000"]);
    let mut witness = server.connect();
    let value = "v".repeat(1_000_000);
    witness.ask(format!("set big 0 0 1000000\r\n{value}\r\n"), "STORED\r\n");
    let answer = format!("VALUE big 0 1000000\r\n{value}\r\nEND\r\n");
    let before = settled_size(server.pid());
    let mut stalled = Vec::new();
    for _ in 0..COUNT {
        let client = connect_with_small_buffer(server.address());
        let requests = "get big\r\n".repeat(4);
        client.send(requests.as_bytes()).expect("a peer");
        stalled.push(client);
    }
    // Other clients can read the same value in the meantime.
    for _ in 0..10 {
        witness.ask("get big\r\n", &answer);
    }
    let growth = resident_growth(server.pid(), before);
    let each = (OUTPUT_SIZE_HIGH + COPY_SIZE_MAX) as u64;
    println!("{} bytes each", growth / COUNT);
    assert!(growth < COUNT * each, "{growth} bytes");
    drop(stalled);
    witness.await_stat("curr_connections", |now| now < 50);
    witness.ask("delete big\r\n", "DELETED\r\n");
    assert_eq!(witness.stat("curr_items"), 0);
}

#[test]
fn clients_that_never_read_listings_use_bounded_memory() {
    const ITEM_COUNT: usize = 8_000;
    let Some(_descriptors) = reserve_descriptors(400) else {
        return;
    };
    let server = Server::start(&["-o", "track_sizes"]);
    let mut witness = server.connect();
    witness.ask("stats detail on\r\n", "OK\r\n");
    // Each key has its own prefix.
    let tail = "p".repeat(150);
    for number in 0..ITEM_COUNT {
        witness.send(format!("set {number}{tail}:k 0 0 1 noreply\r\nv\r\n"));
    }
    let nodes: String = (0..3000)
        .map(|node| format!("n{node}|10.0.0.1|1 "))
        .collect();
    let node_list = format!("7\n{}\n", nodes.trim_end());
    let size = node_list.len();
    witness.ask(
        format!("config set cluster 0 {size}\r\n{node_list}\r\n"),
        "STORED\r\n",
    );
    let class = witness
        .list("stats items")
        .iter()
        .find_map(|line| {
            line.strip_prefix("STAT items:")?
                .split(':')
                .next()
                .map(str::to_owned)
        })
        .expect("a class");
    let requests = [
        format!("stats cachedump {class} 0\r\n"),
        "stats detail dump\r\n".to_owned(),
        "stats cluster\r\n".to_owned(),
        "lru_crawler metadump all\r\n".to_owned(),
    ];
    let before = settled_size(server.pid());
    let mut stalled = Vec::new();
    for request in &requests {
        for _ in 0..everyday_or(30, 100) {
            let client = connect_with_small_buffer(server.address());
            client.send(request.as_bytes()).expect("a peer");
            stalled.push(client);
        }
        // Other clients can read the whole listing in the meantime.
        let lines = witness.list(request.trim_end());
        assert!(lines.len() > 4000, "{request}: {} lines", lines.len());
        let growth = resident_growth(server.pid(), before);
        let each = (OUTPUT_SIZE_HIGH + COPY_SIZE_MAX) as u64;
        let count = stalled.len() as u64;
        println!("{} bytes each after {request}", growth / count);
        assert!(growth < count * each, "{request}: {growth} bytes");
    }
}

/// A connection with a small receive buffer, so that replies wait in the daemon.
fn connect_with_small_buffer(address: SocketAddr) -> Socket {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.set_recv_buffer_size(4096).expect("a buffer size");
    socket
        .connect(&SockAddr::from(address))
        .expect("a listener");
    socket
}

#[test]
fn large_values_of_many_clients_arrive_together() {
    const SIZE: usize = 1_000_000;
    let server = Server::start(&["-m", "64", "-t", "2"]);
    let mut clients: Vec<Client> = (0..100).map(|_| server.connect()).collect();
    let mut witness = server.connect();
    let before = witness.stat("bytes_read");
    for (number, client) in clients.iter_mut().enumerate() {
        client.send(format!("set k{number} 0 0 {SIZE}\r\n"));
        client.send(&value_of(number, SIZE)[..100_000]);
    }
    witness.await_stat("bytes_read", |now| now - before >= 100 * 100_000);
    for (number, client) in clients.iter_mut().enumerate() {
        client.send(&value_of(number, SIZE)[100_000..]);
        client.ask("\r\n", "STORED\r\n");
    }
    assert_eq!(witness.stat("store_no_memory"), 0);
}

#[test]
fn the_first_bytes_of_large_values_evict_few_items() {
    const CLIENT_COUNT: u64 = 40;
    let server = Server::start(&["-m", "64", "-t", "2"]);
    let mut witness = server.connect();
    // Compressible values might never fill the cache.
    let mut random = SeededRandom::from_seed(1);
    for batch in 0..80 {
        let mut sets = Vec::new();
        for number in 0..1_000 {
            let line = format!("set k{batch}-{number} 0 0 1000 noreply\r\n");
            sets.extend([line.as_bytes(), &random.noise(1_000), b"\r\n"].concat());
        }
        witness.send(sets);
        witness.sync();
    }
    let evicted = witness.await_stat("evictions", |evicted| evicted > 0);
    let mut clients: Vec<Client> = (0..CLIENT_COUNT).map(|_| server.connect()).collect();
    let head = "set large 0 0 1000000\r\n";
    let part = "v".repeat(100);
    for sent in [head, &part, &part, &part] {
        let before = witness.stat("bytes_read");
        for client in &mut clients {
            client.send(sent);
        }
        let size = CLIENT_COUNT * sent.len() as u64;
        witness.await_stat("bytes_read", |now| now - before >= size);
    }
    let evicted = witness.stat("evictions") - evicted;
    // Each holds a chunk of 16 KiB.
    assert!(evicted < CLIENT_COUNT * 50, "{evicted} items were evicted");
}

#[test]
fn committed_memory_follows_the_limit() {
    let server = Server::start(&["-m", "256", "-t", "2"]);
    let mut client = server.connect();
    for limit_mib in [256, 1024] {
        client.ask(format!("cache_memlimit {limit_mib}\r\n"), "OK\r\n");
        // The rest is mostly the stacks of the threads.
        let expected = limit_mib..limit_mib + 64;
        let committed_mib = committed_size(server.pid()) >> 20;
        assert!(expected.contains(&committed_mib), "{committed_mib} MiB");
    }
}
