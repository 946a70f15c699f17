//! The status page in a browser, and changes through the admin listener.

use std::net::SocketAddr;

use tempfile::NamedTempFile;

use crate::acl::log_in;
use crate::admin::{HttpResponse, admin_address, get, json, request, start, table};
use crate::support::cli::larder_ok;
use crate::support::code_block::code_blocks;
use crate::support::process::wait_until;
use crate::support::server::{free_port, larderd};
use crate::support::third_party::{needs, python, run};
use crate::support::values::document;
use crate::support::{Authority, Server, path_text, text_file};

/// Markup in settings and names. The page must escape it.
const MARKUP: &str = "<img src=x onerror=document.title='owned'>";

const TOKEN: &str = "a-token-for-the-browser";

struct ServerWithToken {
    server: Server,
    address: SocketAddr,
    _folder: tempfile::TempDir,
}

impl ServerWithToken {
    fn start(flags: &[&str]) -> Self {
        Self::start_with(Server::start, flags)
    }

    fn start_with(start: fn(&[&str]) -> Server, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("token");
        std::fs::write(&file, TOKEN).expect("a file");
        let file = file.to_string_lossy().into_owned();
        let all = ["-v", "--admin", "127.0.0.1:0", "--admin-token-file", &file];
        let server = start(&[&all[..], flags].concat());
        let address = admin_address(&server);
        Self {
            server,
            address,
            _folder: folder,
        }
    }

    fn post(&self, path: &str) -> HttpResponse {
        let shown = format!("Authorization: Bearer {TOKEN}\r\n");
        request(self.address, "POST", path, &shown)
    }
}

/// One browser for all cases, because its start takes longer than the cases.
#[test]
fn the_page_works_in_a_browser() {
    needs!("chromium", "Python clients");
    let mut command = python();
    let pid_file = format!("FOLDER/{MARKUP}");
    let all = ["-v", "--admin", "127.0.0.1:0", "-t", "2"];
    let every_turn = ["-o", "slow_log_us=1,hot_key_sample=1"];
    let server = Server::start(&[&all[..], &every_turn, &["-P", &pid_file]].concat());
    let users = NamedTempFile::new().expect("a file");
    let entry = format!("{}:secret\n", MARKUP.replace(' ', "/"));
    std::fs::write(users.path(), entry).expect("a file");
    let users_file = users.path().to_string_lossy().into_owned();
    let with_token =
        ServerWithToken::start(&[&["-t", "2", "-Y", &users_file], &every_turn[..]].concat());

    let authority = Authority::new();
    let words = authority.words();
    let over_tls = ServerWithToken::start(&["-t", "2", "--admin-tls", "-o", &words]);

    let root = env!("CARGO_MANIFEST_DIR");
    command.arg(format!("{root}/tests/page/cases.py"));
    command.arg(format!("secure=https://{}/", over_tls.address));
    command.arg(format!("open=http://{}/", admin_address(&server)));
    command.arg(format!("closed=http://{}/", with_token.address));
    command.arg(format!("other={}", with_token.server.address().port()));
    command.arg(format!("token={TOKEN}"));
    command.arg(format!("port={}", server.address().port()));
    command.arg(format!("pid={}", server.pid()));
    command.arg(format!("larderd={}", larderd().display()));
    command.arg(format!("free={},{}", free_port(), free_port()));
    let (code, text) = run(&mut command, "");
    assert!(code == Some(0) && text.contains("passed: all"), "{text}");
}

/// Three nodes with a token, in the order of their list.
fn start_cluster() -> ([ServerWithToken; 3], NamedTempFile) {
    let mut ports = [(); 3].map(|()| free_port());
    ports.sort_unstable();
    let entries = ports.map(|port| format!("127.0.0.1|127.0.0.1|{port}\n"));
    let list = text_file(&format!("version 1\n{}", entries.concat()));
    let file = format!("--cluster-file={}", path_text(list.path()));
    let nodes = ports.map(|port| ServerWithToken::start(&["-t1", &format!("-p{port}"), &file]));
    (nodes, list)
}

#[test]
fn deletes_in_a_browser_cover_what_the_page_says() {
    needs!("chromium", "Python clients");
    let single = ServerWithToken::start(&["-t1", "-o", "hot_key_sample=1"]);
    let (nodes, _list) = start_cluster();
    let url = |it: &ServerWithToken| format!("http://operator:{TOKEN}@{}/", it.address);
    let port = |it: &ServerWithToken| it.server.address().port().to_string();
    let mut command = python();
    command.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/page/deletes.py"
    ));
    command.arg(format!("single={}", url(&single)));
    command.arg(format!("port={}", port(&single)));
    command.arg(format!("cluster={}", url(&nodes[0])));
    command.arg(format!("nodes={}", nodes.each_ref().map(port).join(",")));
    command.arg(concat!("larder=", env!("CARGO_BIN_EXE_larder")));
    let (code, text) = run(&mut command, "");
    assert!(code == Some(0) && text.contains("passed: all"), "{text}");
}

#[test]
fn each_reply_in_a_cluster_names_a_command_that_reaches_all_nodes() {
    let (nodes, _list) = start_cluster();
    let first = nodes[0].server.address().to_string();
    let notice = format!(". This covers only this node. For all 3 nodes, run: larder -s {first} ");
    let follow_advice = |action: &str, more: &[&str]| {
        let reply = nodes[0].post(&format!("/api/v1/{action}")).body;
        assert_eq!(reply.lines().count(), 1, "{reply}");
        let (_, arguments) = reply.split_once(&notice).expect(&reply);
        let words: Vec<&str> = arguments.split_whitespace().collect();
        larder_ok(&first, &[&words, more].concat());
    };
    let mut last = nodes[2].server.connect();
    // The keys are `a b:1`, `-a:1`, and the byte 255 followed by `:1`.
    for (prefix, key) in [("a+b:", "YSBiOjE="), ("-a:", "LWE6MQ=="), ("%FF:", "/zox")] {
        last.ask(format!("ms {key} 1 b\r\nx\r\n"), "HD\r\n");
        follow_advice(&format!("flush_prefix?prefix={prefix}"), &[]);
        last.ask(format!("mg {key} b\r\n"), "EN\r\n");
    }
    last.ask("ms k 1\r\nx\r\n", "HD\r\n");
    follow_advice("flush_all", &["--yes"]);
    last.ask("mg k\r\n", "EN\r\n");
    follow_advice("cache_memlimit?megabytes=32", &[]);
    assert_eq!(last.stat("limit_maxbytes"), 32 << 20);
    follow_advice("verbosity?level=2", &[]);
    assert_eq!(
        last.find_stat("stats settings", "verbosity").as_deref(),
        Some("2")
    );
    let missed = nodes[0].post("/api/v1/client_kill?client=999999");
    assert!(missed.body.contains("on this node"), "{}", missed.body);
}

#[test]
fn a_standby_speaks_only_for_itself() {
    let ports = [free_port(), free_port()];
    let pair = format!("--pair=127.0.0.1:{},127.0.0.1:{}", ports[0], ports[1]);
    let start = |port: u16| {
        ServerWithToken::start_with(
            Server::start_unready,
            &[
                "-t1",
                &format!("-p{port}"),
                &pair,
                "--advertise=127.0.0.1",
                "--silence=stalls,latency",
            ],
        )
    };
    let [primary, standby] = ports.map(start);
    let header = format!("Authorization: Bearer {TOKEN}\r\n");
    let await_words = |words: &[&str]| {
        let page = || request(standby.address, "GET", "/", &header).body;
        assert!(
            wait_until(|| words.iter().all(|it| page().contains(it))),
            "{words:?}"
        );
    };
    await_words(&["No client has sent a request yet.", "in sync", ">ready<"]);
    // The pair replicates flushes, but not settings.
    assert_eq!(
        standby.post("/api/v1/flush_all").body,
        "0 items were flushed\n"
    );
    let reply = standby.post("/api/v1/verbosity?level=1").body;
    assert!(
        reply.contains(&format!(
            "only this node. For both nodes, run: larder -s 127.0.0.1:{} ",
            ports[1]
        )),
        "{reply}"
    );
    drop(primary);
    await_words(&[
        "Primary unreachable",
        "Whether its peer has had any is unknown.",
    ]);
}

#[test]
fn a_lookup_tells_an_item_in_its_grace_period_from_a_missing_one() {
    let (server, address) = start(&["--grace", "page:=600"]);
    let mut client = server.connect();
    client.ask("set page:1 0 1 1\r\nx\r\n", "STORED\r\n");
    let look_up = |key| get(address, &format!("/api/v1/page?key={key}")).body;
    assert!(wait_until(
        || look_up("page:1").contains("still get its stale value")
    ));
    assert!(look_up("page:2").contains("No item has this key."));
    let hits = client.find_stat("stats larder", "grace_hits");
    assert_eq!(hits.as_deref(), Some("0"));
}

#[test]
fn the_tiles_say_since_when_they_count() {
    let (server, address) = start(&[]);
    let count = |words| get(address, "/api/v1/page").body.matches(words).count();
    assert_eq!(count(" since startup</span>"), 2);
    server.connect().ask("stats reset\r\n", "RESET\r\n");
    assert_eq!(count(" since stats reset</span>"), 2);
}

#[test]
fn parameters_are_decoded_as_forms_encode_them() {
    let with_token = ServerWithToken::start(&[]);
    let mut client = with_token.server.connect();
    // The keys are `a b:1`, `a+b:1`, and the byte 255 followed by `:1`.
    let cases = [("a+b", "YSBiOjE="), ("a%2Bb", "YStiOjE="), ("%FF", "/zox")];
    for (_, key) in cases {
        client.ask(format!("ms {key} 1 b\r\nx\r\n"), "HD\r\n");
    }
    for (prefix, key) in cases {
        client.ask(format!("mg {key} b\r\n"), "HD\r\n");
        let flushed = with_token.post(&format!("/api/v1/flush_prefix?prefix={prefix}"));
        assert_eq!(flushed.status, 200, "{}", flushed.body);
        client.ask(format!("mg {key} b\r\n"), "EN\r\n");
    }
    let killed = with_token.post("/api/v1/client_kill?client=127.0.0.1%3A1");
    assert_eq!((killed.status, &*killed.body), (404, "no such client\n"));
}

#[test]
fn changes_with_the_token_are_applied_and_logged() {
    let with_token = ServerWithToken::start(&["-m", "64"]);
    let mut client = with_token.server.connect();
    client.ask("set a 0 0 1\r\nx\r\n", "STORED\r\n");
    let flushed = with_token.post("/api/v1/flush_all");
    assert_eq!(
        (flushed.status, &*flushed.body),
        (200, "1 item was flushed\n")
    );
    client.ask("get a\r\n", "END\r\n");
    for key in ["user:1", "user:2", "page"] {
        client.ask(format!("set {key} 0 0 1\r\nx\r\n"), "STORED\r\n");
    }
    let flushed = with_token.post("/api/v1/flush_prefix?prefix=user%3A");
    let words = "the items of user: were flushed\n";
    assert_eq!((flushed.status, &*flushed.body), (200, words));
    client.ask(
        "get user:1 user:2 page\r\n",
        "VALUE page 0 1\r\nx\r\nEND\r\n",
    );
    let limited = with_token.post("/api/v1/cache_memlimit?megabytes=32");
    assert_eq!(limited.status, 200, "{}", limited.body);
    assert_eq!(client.stat("limit_maxbytes"), 32 << 20);
    let verbose = with_token.post("/api/v1/verbosity?level=2");
    assert_eq!(verbose.status, 200, "{}", verbose.body);
    assert_eq!(
        client.find_stat("stats settings", "verbosity").as_deref(),
        Some("2")
    );
    let mut victim = with_token.server.connect();
    victim.sync();
    let clients = request(
        with_token.address,
        "GET",
        "/api/v1/clients",
        &format!("Authorization: Bearer {TOKEN}\r\n"),
    );
    let clients: serde_json::Value = serde_json::from_str(&clients.body).expect("JSON");
    let last = clients["clients"].as_array().and_then(|all| all.last());
    let path = format!(
        "/api/v1/client_kill?client={}",
        last.expect("a client")["id"]
    );
    let killed = with_token.post(&path);
    assert_eq!(killed.status, 200, "{}", killed.body);
    victim.expect_close();
    client.sync();
    let is_logged = wait_until(|| {
        let log = with_token.server.log();
        log.matches("changed through the admin listener").count() == 5
    });
    assert!(is_logged, "{}", with_token.server.log());
    for (path, status) in [
        ("/api/v1/cache_memlimit", 400),
        ("/api/v1/cache_memlimit?megabytes=7", 400),
        ("/api/v1/cache_memlimit?megabytes=-1", 400),
        ("/api/v1/cache_memlimit?megabytes=99999999999999999999", 400),
        ("/api/v1/cache_memlimit?megabytes=2000000000", 400),
        ("/api/v1/verbosity?level=3", 400),
        ("/api/v1/flush_prefix", 400),
        ("/api/v1/flush_prefix?prefix=", 400),
        ("/api/v1/flush_prefix?prefix=%4", 400),
        ("/api/v1/flush_prefix?prefix=user:42:*", 400),
        ("/api/v1/client_kill?client=all", 400),
        ("/api/v1/client_kill?client=999999999", 404),
        ("/api/v1/verbosity?levels=1", 400),
        ("/api/v1/stats", 405),
        ("/", 405),
        ("/nowhere", 404),
    ] {
        assert_eq!(with_token.post(path).status, status, "{path}");
    }
    assert_eq!(client.stat("limit_maxbytes"), 32 << 20);
}

#[test]
fn changes_without_token_or_from_other_origins_are_refused() {
    let with_token = ServerWithToken::start(&[]);
    let mut client = with_token.server.connect();
    client.ask("set a 0 0 1\r\nx\r\n", "STORED\r\n");
    let address = with_token.address;
    let bearer = format!("Authorization: Bearer {TOKEN}\r\n");
    // An empty user name, and the token as password.
    let basic = "Authorization: Basic OmEtdG9rZW4tZm9yLXRoZS1icm93c2Vy\r\n";
    let own = format!("Origin: http://{address}\r\nSec-Fetch-Site: same-origin\r\n");
    let cross_site = "Origin: http://evil.example\r\nSec-Fetch-Site: cross-site\r\n";
    for (method, headers, status) in [
        ("POST", own.clone(), 401),
        ("POST", format!("{own}Authorization: Bearer x\r\n"), 401),
        ("POST", format!("{cross_site}{basic}"), 403),
        ("POST", format!("{cross_site}{bearer}"), 403),
        ("POST", format!("Origin: null\r\n{basic}"), 403),
        ("POST", basic.to_owned(), 403),
        ("POST", String::new(), 403),
        ("GET", bearer.clone(), 405),
        ("GET", format!("{own}{basic}"), 405),
    ] {
        let refused = request(address, method, "/api/v1/flush_all", &headers);
        assert_eq!(refused.status, status, "{headers}: {}", refused.body);
    }
    let mut other = crate::support::Client::tcp(address);
    other.send(format!(
        "POST /api/v1/flush_all HTTP/1.1\r\nHost: evil.example\r\n{bearer}\r\n"
    ));
    assert!(other.line().starts_with("HTTP/1.1 403 "));
    client.ask("get a\r\n", "VALUE a 0 1\r\nx\r\nEND\r\n");
    // Other sites cannot read data, but can link to the page.
    let seen = |more: &str| {
        let headers = format!("{basic}Sec-Fetch-Site: cross-site\r\n{more}");
        request(address, "GET", "/api/v1/stats", &headers).status
    };
    assert_eq!(seen(""), 403);
    assert_eq!(seen("Sec-Fetch-Mode: navigate\r\n"), 200);
    let accepted = request(
        address,
        "POST",
        "/api/v1/flush_all",
        &format!("{own}{basic}"),
    );
    assert_eq!(accepted.status, 200, "{}", accepted.body);
    client.ask("get a\r\n", "END\r\n");
}

#[test]
fn changes_need_a_configured_token_and_flush_respects_f() {
    let server = Server::start(&["-v", "--admin", "127.0.0.1:0"]);
    let address = admin_address(&server);
    let shown = format!("Authorization: Bearer {TOKEN}\r\n");
    let refused = request(address, "POST", "/api/v1/flush_all", &shown);
    assert_eq!(refused.status, 403);
    assert!(
        refused.body.contains("--admin-token-file"),
        "{}",
        refused.body
    );
    assert!(!get(address, "/").body.contains("data-allowed"));
    let with_token = ServerWithToken::start(&["-F"]);
    assert_eq!(with_token.post("/api/v1/flush_all").status, 403);
}

#[test]
fn a_key_lookup_is_no_access_and_shows_the_value_with_the_token_only() {
    let with_token = ServerWithToken::start(&[]);
    let mut client = with_token.server.connect();
    client.ask("set page:/a%b 0 600 6\r\nline\r\n\r\n", "STORED\r\n");
    let large = "\u{e9}".repeat(50_000);
    client.ask(format!("set large 0 0 100000\r\n{large}\r\n"), "STORED\r\n");
    let hits = client.stat("get_hits");
    let look_up = |key: &str| {
        let path = format!("/api/v1/page?key={key}");
        let shown = format!("Authorization: Bearer {TOKEN}\r\n");
        request(with_token.address, "GET", &path, &shown).body
    };
    let value = |html: &str| {
        // A parser of HTML drops the first line feed, and replaces each carriage return.
        let value = html.split_once("<pre id=\"value\">\n");
        value.and_then(|(_, html)| Some(html.split_once("</pre>")?.0.replace("&#13;", "\r")))
    };
    let found = look_up("page%3A%2Fa%25b");
    let cells = &table(&found, "item")[0];
    assert_eq!((&*cells[0], &*cells[2]), ("page:/a%b", "6 B"), "{found}");
    assert_eq!(value(&found).as_deref(), Some("line\r\n"));
    let found = look_up("base64:cGFnZTovYSVi");
    assert_eq!(value(&found).as_deref(), Some("line\r\n"));
    let cut = value(&look_up("large"));
    assert_eq!(cut.as_deref(), Some(&large[..16 << 10]));
    for (absent, words) in [
        ("b", "No item has this key."),
        (&"x".repeat(250), "No item has this key."),
        (&"x".repeat(251), "1 to 250 bytes"),
        ("", "1 to 250 bytes"),
        ("%", "1 to 250 bytes"),
        ("base64:x", "padded base64"),
    ] {
        let found = look_up(absent);
        assert!(found.contains(words), "{absent}: {found}");
        assert!(value(&found).is_none() && !found.contains("<h2"), "{found}");
    }
    let path = "/api/v1/page?key=page%3A%2Fa%25b";
    let refused = get(with_token.address, path);
    assert_eq!(refused.status, 401);
    // Browsers show it after Cancel.
    let words = "enter any name, and the token";
    assert!(refused.body.contains(words), "{}", refused.body);
    assert_eq!(client.stat("get_hits"), hits);
    assert_eq!(client.stat("get_misses"), 0);
    client.send("me page:/a%b\r\n");
    let item = client.line();
    assert!(item.contains(" fetch=no "), "{item}");

    let without = Server::start(&["-v", "--admin", "127.0.0.1:0"]);
    without.connect().ask("set a 0 0 1\r\nx\r\n", "STORED\r\n");
    let found = get(admin_address(&without), "/api/v1/page?key=a").body;
    assert!(
        value(&found).is_none() && table(&found, "item").len() == 1,
        "{found}"
    );
    let hidden = ServerWithToken::start(&["-X"]);
    hidden
        .server
        .connect()
        .ask("set a 0 0 1\r\nx\r\n", "STORED\r\n");
    let shown = format!("Authorization: Bearer {TOKEN}\r\n");
    let refused = request(hidden.address, "GET", "/api/v1/page?key=a", &shown).body;
    assert!(refused.contains("Keys are not shown"), "{refused}");
    assert!(value(&refused).is_none() && !refused.contains("<table"));
}

/// Any process of the host reaches the listener.
#[test]
fn a_server_with_logins_shows_no_keys_without_a_token() {
    let users = text_file("root:pw\n");
    let flags = [
        "-Y",
        path_text(users.path()),
        "-o",
        "slow_log_us=1,hot_key_sample=1",
    ];
    let (server, address) = start(&flags);
    let mut client = server.connect();
    log_in(&mut client, "root", "pw");
    client.ask("set private 0 0 1\r\nv\r\n", "STORED\r\n");
    assert!(client.list("stats slow").concat().contains("private"));
    for path in [
        "/",
        "/api/v1/page",
        "/api/v1/page?part=insight",
        "/api/v1/slow",
    ] {
        let page = get(address, path);
        assert_eq!(page.status, 200, "{path}");
        assert!(!page.body.contains("private"), "{path}");
    }
}

#[test]
fn the_page_has_a_strict_content_security_policy() {
    let server = Server::start(&["-v", "--admin", "127.0.0.1:0"]);
    let page = get(admin_address(&server), "/");
    assert_eq!(page.status, 200);
    for header in [
        "Content-Type: text/html; charset=utf-8\n",
        "Content-Security-Policy: default-src 'none'; script-src 'sha256-",
        "frame-ancestors 'none'",
        "X-Content-Type-Options: nosniff\n",
        "Cache-Control: no-store\n",
        "Referrer-Policy: no-referrer\n",
    ] {
        assert!(page.head.contains(header), "{}", page.head);
    }
    assert!(!page.head.contains("unsafe"), "{}", page.head);
    // The page loads no external resource.
    for word in ["http://", "https://", " src=", "@import", "url("] {
        let found = page.body.replace("http://www.w3.org/2000/svg", "");
        let found = found.replace("127.0.0.1", "");
        assert!(!found.contains(word), "{word}");
    }
}

#[test]
fn the_history_has_one_value_per_second_and_can_be_continued() {
    let server = Server::start(&["-v", "--admin", "127.0.0.1:0"]);
    let address = admin_address(&server);
    let mut client = server.connect();
    let path = "/api/v1/history?span=15m";
    let filled = wait_until(|| {
        client.ask("set a 0 0 1\r\nx\r\n", "STORED\r\n");
        let series = &json(address, path)["series"];
        let sets = series["sets"].as_array().expect("a list");
        sets.len() > 1 && sets.iter().any(|rate| rate.as_f64() > Some(0.0))
    });
    assert!(filled);
    let history = json(address, path);
    let series = history["series"].as_object().expect("an object");
    let times: Vec<i64> = series["time"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(serde_json::Value::as_i64)
        .collect();
    assert!(times.is_sorted(), "{times:?}");
    assert_eq!([&history["span_s"], &history["interval_s"]], [900, 1]);
    let day = json(address, "/api/v1/history?span=24h");
    assert_eq!([&day["span_s"], &day["interval_s"]], [86_400, 60]);
    assert!(
        series
            .values()
            .all(|one| one.as_array().map(Vec::len) == Some(times.len()))
    );
    let newest = times.last().expect("a time");
    let rest = json(address, &format!("{path}&since={newest}"));
    let rest = rest["series"]["time"].as_array().expect("a list");
    assert!(rest.iter().all(|time| time.as_i64() > Some(*newest)));
    assert_eq!(get(address, "/api/v1/history?span=2h").status, 400);
    assert_eq!(get(address, "/api/v1/history?since=x").status, 400);
}

#[test]
fn the_overview_and_info_show_what_compression_saves() {
    let (server, admin) = start(&["-m", "8"]);
    let address = server.address().to_string();
    let shown = || {
        let texts = [get(admin, "/").body, larder_ok(&address, &["info"])];
        texts.map(|text| text.contains("; compression saves "))
    };
    assert_eq!(shown(), [false; 2]);
    let mut client = server.connect();
    for number in 0..1280 {
        let value = document(number, 8192);
        client.ask(
            format!("ms page:{number} {}\r\n{value}\r\n", value.len()),
            "HD\r\n",
        );
    }
    assert!(wait_until(|| shown() == [true; 2]));
}

#[test]
fn the_guide_to_a_pair_leaves_a_working_dashboard() {
    let blocks = code_blocks("docs/high-availability.md");
    let settings = blocks.iter().find(|it| it.text.contains("public-metrics"));
    let mut lines = settings.expect("the settings of a node").text.lines();
    let file = lines.find_map(|line| line.strip_prefix("admin-token-file "));
    let creation = format!("> {}", file.expect("a token"));
    assert!(blocks.iter().any(|it| it.text.contains(&creation)));
}
