//! `larder dump` and `load` between larderd and memcached.

mod encryption;

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use crate::support::cli::{
    LARDER, command, larder, larder_fails, larder_json, larder_ok, larder_with, shell_command,
};
use crate::support::process::{Running, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::{needs, run};
use crate::support::tier::skip;
use crate::support::{Server, path_text, text_file};

/// Flags, expiry and value by key.
type Items = BTreeMap<Vec<u8>, (u32, u64, Vec<u8>)>;

/// Stores items with and without flags and expiry, large and empty values, and binary keys.
fn fill(server: &Server, count: usize) {
    let mut client = server.connect();
    let value: Vec<u8> = (0..=255).cycle().take(300_000).collect();
    for number in 0..count {
        let size = match number % 10 {
            0 => 0,
            1 if number < 100 => value.len(),
            other => other * 7,
        };
        let exptime = [0, 1000, 2_000_000_000_u64][number % 3];
        let flags = [0, 7, u32::MAX][number % 3];
        client.send(format!("set user:{number} {flags} {exptime} {size}\r\n"));
        client.send(&value[..size]);
        client.ask("\r\n", "STORED\r\n");
    }
    // A key with line ends, a text key sent as base64, and a key that is not UTF-8.
    client.ask("ms YSBiDQoA 3 b F5 T500\r\na\r\n\r\n", "HD\r\n");
    client.ask("ms cGxhaW4= 1 b\r\nv\r\n", "HD\r\n");
    client.send(b"set a%20\xff 0 0 1\r\nv\r\n");
    client.expect("STORED\r\n");
}

fn items(server: &Server) -> Items {
    let address = server.address().to_string();
    let mut client = server.connect();
    let mut items = Items::new();
    let keys = larder_ok(&address, &["keys", "--json"]);
    for line in keys.lines() {
        let json: serde_json::Value = serde_json::from_str(line).expect("JSON");
        let (word, key, mark) = match (json["key"].as_str(), json["key_base64"].as_str()) {
            (Some(key), _) if !key.contains(['\r', ' ']) => {
                (key.as_bytes().to_vec(), key.as_bytes().to_vec(), "")
            }
            (Some(key), _) => (b"YSBiDQoA".to_vec(), key.as_bytes().to_vec(), " b"),
            (None, Some(text)) => (text.as_bytes().to_vec(), text.as_bytes().to_vec(), " b"),
            (None, None) => panic!("{line}"),
        };
        client.send([b"mg ", &word[..], mark.as_bytes(), b" s f v\r\n"].concat());
        let head = client.line();
        let words: Vec<&str> = head.split_whitespace().collect();
        let size: usize = words[1].parse().expect("a size");
        let flags = words[3][1..].parse().expect("flags");
        let value = client.take(size);
        client.expect("\r\n");
        let expires = json["expires"].as_u64().unwrap_or(0);
        items.insert(key, (flags, expires, value));
    }
    items
}

#[track_caller]
fn assert_same(left: &Items, right: &Items) {
    assert_eq!(left.len(), right.len());
    for (key, (flags, expires, value)) in left {
        let other = &right[key];
        assert_eq!((flags, value), (&other.0, &other.2), "{key:?}");
        // Both servers derive Unix time from uptime, so each may be off by one second.
        assert!(
            expires.abs_diff(other.1) <= 2,
            "{key:?}: {expires} {}",
            other.1
        );
    }
}

#[test]
fn items_are_unchanged_after_moving_between_larderd_and_memcached() {
    needs!("memcached");
    let memcached = Server::memcached(&[]);
    let (one, two) = (Server::start(&[]), Server::start(&[]));
    let back = Server::memcached(&[]);
    fill(&memcached, 3000);
    let mut before = items(&memcached);
    assert_eq!(before.len(), 3003);
    let mut from = &memcached;
    for to in [&one, &two, &back] {
        let larder = shell_command();
        let line = format!(
            "{larder} -s {} dump | {larder} -s {} load --json",
            from.address(),
            to.address()
        );
        let output = Command::new("/bin/sh").args(["-c", &line]).output();
        let output = output.expect("a shell");
        let json: serde_json::Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        assert_eq!(json["items"], 3003, "{json}");
        assert_eq!(json["refused"], 0);
        let after = items(to);
        assert_same(&before, &after);
        (from, before) = (to, after);
    }
    // The base64 mark of a key is preserved.
    for server in [&one, &back] {
        let mut client = server.connect();
        client.ask("mg cGxhaW4= b k\r\n", "HD kcGxhaW4= b\r\n");
        client.ask("mg user:2 k\r\n", "HD kuser:2\r\n");
    }
}

#[test]
fn stale_items_stay_stale_and_applications_renew_them() {
    let (from, to) = (Server::start(&[]), Server::start(&[]));
    let [from_at, to_at] = [&from, &to].map(|server| server.address().to_string());
    let mut client = from.connect();
    client.ask("ms k 1 T900\r\nv\r\nms a 1\r\nw\r\n", "HD\r\nHD\r\n");
    client.ask("ms YSBi 1 b\r\nv\r\nmd YSBi b I\r\n", "HD\r\nHD\r\n");
    client.ask("md k I\r\n", "HD\r\n");
    // Its value is being computed.
    client.ask("mg new N60\r\n", "HD W\r\n");
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("items").to_string_lossy().into_owned();
    larder_ok(&from_at, &["dump", &path]);
    // The dump has not won the recache.
    client.ask("mg k v\r\n", "VA 1 X W\r\nv\r\n");

    let mut target = to.connect();
    let added = larder_json(&to_at, &["load", "--add", &path]);
    assert_eq!((&added["items"], &added["expired"]), (&1.into(), &2.into()));
    target.ask("ms k 1\r\nx\r\n", "HD\r\n");
    larder_ok(&to_at, &["load", "--replace", &path]);
    target.ask("mg k v\r\nmg k v\r\n", "VA 1 X W\r\nv\r\nVA 1 Z X\r\nv\r\n");
    target.ask("mg YSBi b v\r\n", "VA 1 X W\r\nv\r\n");
    target.ask("mg a v\r\nmg new v\r\n", "VA 1\r\nw\r\nEN\r\n");
}

#[test]
fn an_interrupted_dump_is_resumed() {
    let (from, to) = (Server::start(&[]), Server::start(&[]));
    fill(&from, 300);
    let [from_at, to_at] = [&from, &to].map(|server| server.address().to_string());
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("items").to_string_lossy().into_owned();
    let load = ["load", &path];
    larder_ok(&from_at, &["dump", &path]);
    let whole = fs::read(&path).expect("an archive");
    fs::write(&path, &whole[..whole.len() / 2]).expect("a file");
    // The incomplete archive is loaded, and the error says so.
    larder_fails(&to_at, &load, 5, "interrupted");
    let half = to.connect().stat("curr_items");
    assert!(half > 0 && half < 303, "{half}");
    larder_ok(&from_at, &["dump", "--resume", &path]);
    let resumed = fs::read(&path).expect("an archive");
    assert_eq!(resumed.len(), whole.len());
    // A second run adds nothing.
    let output = larder(&from_at, &["dump", "--resume", &path, "--json"], b"");
    let json: serde_json::Value = serde_json::from_slice(&output.stderr).expect("JSON");
    assert_eq!((&json["items"], &json["kept"]), (&0.into(), &303.into()));
    larder_ok(&to_at, &["load", "--add", &path]);
    assert_same(&items(&from), &items(&to));
}

/// Decompresses a file with the system's gzip.
fn gunzip(path: &Path) -> Vec<u8> {
    let output = Command::new("gzip")
        .arg("-dc")
        .arg(path)
        .output()
        .expect("gzip");
    assert!(output.status.success(), "{:?}", output.stderr);
    output.stdout
}

#[test]
fn a_compressed_dump_is_resumed_wherever_it_was_cut() {
    let from = Server::start(&[]);
    fill(&from, 30);
    let address = from.address().to_string();
    let directory = tempfile::tempdir().expect("a directory");
    let [path, part] = ["items", "items.new"].map(|name| directory.path().join(name));
    let plain = larder(&address, &["dump"], b"").stdout;
    let mut whole = larder(&address, &["dump", "--gzip"], b"").stdout;
    let size = whole.len();
    assert!(size < plain.len() / 10);
    let resume = ["dump", "--gzip", "--resume", path_text(&path), "--json"];
    for (bytes, kept) in [
        (&whole[..0], 0..=0),
        (&whole[..5], 0..=0),
        (&whole[..size * 3 / 4], 1..=32),
        (&whole[..size - 3], 33..=33),
        (&whole[..], 33..=33),
        (&plain[..plain.len() / 2], 1..=32),
    ] {
        fs::write(&part, bytes).expect("a file");
        // The second run starts from the complete archive, which has two gzip members.
        for kept in [kept, 33..=33] {
            let output = larder(&address, &resume, b"");
            assert!(output.status.success(), "{output:?}");
            let json: serde_json::Value = serde_json::from_slice(&output.stderr).expect("JSON");
            assert!(
                kept.contains(&json["kept"].as_u64().expect("a count")),
                "{json}"
            );
            assert_eq!(gunzip(&path).len(), plain.len());
        }
        let to = Server::start(&[]);
        larder_ok(&to.address().to_string(), &["load", path_text(&path)]);
        assert_same(&items(&from), &items(&to));
    }
    larder_fails(
        &address,
        &["dump", "--resume", path_text(&path)],
        5,
        "with --gzip",
    );
    whole[size - 8] ^= 1;
    fs::write(&part, whole).expect("a file");
    larder_fails(&address, &resume[..4], 5, "checksum");
    larder_fails(&address, &["dump", "--gzip", "/dev/full"], 5, "/dev/full");
}

#[test]
fn only_a_compressed_dump_rotates_compressed_backups() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    let old = directory.join("backup-2000-01-01T000000Z.larder.gz");
    fs::write(&old, "").expect("a file");
    larder_ok(&address, &["dump", "--keep", "1", path_text(directory)]);
    assert!(old.exists());
    larder_ok(
        &address,
        &["dump", "--gzip", "--keep", "1", path_text(directory)],
    );
    let mut files = fs::read_dir(directory).expect("a directory").flatten();
    let newest = files.next().expect("a backup").path();
    assert!(files.next().is_none());
    assert!(path_text(&newest).ends_with("Z.larder.gz"));
    assert_eq!(gunzip(&newest), b"mn\r\n");
}

/// Starts a server that answers `stats`, and no other command.
fn stalling_server() -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a listener");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        let mut open = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let mut line = String::new();
            let input = stream.try_clone().expect("a socket");
            let _gone = BufReader::new(input).read_line(&mut line);
            if line.starts_with("stats") {
                let _gone = stream.write_all(b"STAT curr_items 1\r\nEND\r\n");
            }
            open.push(stream);
        }
    });
    address
}

fn mode(path: &Path) -> u32 {
    path.metadata().expect("a file").mode() & 0o777
}

#[test]
fn a_killed_dump_leaves_the_last_file_and_a_private_part_that_is_resumed() {
    let (from, to) = (Server::start(&[]), Server::start(&[]));
    fill(&from, 300);
    let [from_at, to_at] = [&from, &to].map(|server| server.address().to_string());
    let folder = tempfile::tempdir().expect("a folder");
    let [path, part] = ["items", "items.new"].map(|name| folder.path().join(name));
    fs::write(&path, "ms old 1\r\nx\r\nmn\r\n").expect("a file");
    let mut command = command();
    command
        .args(["dump", path_text(&path)])
        .env("LARDER_SERVER", format!("{from_at},{}", stalling_server()))
        .stderr(Stdio::null());
    let child = Running::start(&mut command);
    // Items above the size of the output buffer are written at once.
    let is_begun = || part.metadata().is_ok_and(|part| part.len() > 300_000);
    assert!(wait_until(is_begun));
    assert_eq!(mode(&part), 0o600);
    larder_fails(&from_at, &["dump", path_text(&path)], 5, "another process");
    drop(child);
    let old = fs::read(&path).expect("a file");
    assert_eq!(old, b"ms old 1\r\nx\r\nmn\r\n");

    let dump = ["dump", "--resume", path_text(&path), "--json"];
    let output = larder(&from_at, &dump, b"");
    let json: serde_json::Value = serde_json::from_slice(&output.stderr).expect("JSON");
    let [added, kept] = ["items", "kept"].map(|name| json[name].as_u64().expect("a count"));
    assert!(added > 0 && kept > 0 && added + kept == 303, "{json}");
    assert!(!part.exists());
    assert_eq!(mode(&path), 0o600);
    // The old item was only in the old file.
    assert_eq!(
        larder_json(&to_at, &["load", path_text(&path)])["items"],
        303
    );
    assert_same(&items(&from), &items(&to));
}

#[test]
fn a_dump_can_be_written_to_links_pipes_and_devices() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    larder_ok(&address, &["set", "a", "1"]);
    let folder = tempfile::tempdir().expect("a folder");
    let folder = folder.path();
    let archive = "ms a 1\r\n1\r\nmn\r\n";

    fs::create_dir(folder.join("real")).expect("a folder");
    for link in ["link", "missing"] {
        symlink(format!("real/{link}"), folder.join(link)).expect("a link");
    }
    fs::write(folder.join("real/link"), "old").expect("a file");
    for link in ["link", "missing"] {
        larder_ok(&address, &["dump", path_text(&folder.join(link))]);
        let written = folder.join("real").join(link);
        assert_eq!(fs::read_to_string(&written).expect("a file"), archive);
        assert!(folder.join(link).is_symlink() && !written.is_symlink());
    }

    let larder_program = shell_command();
    for script in [
        "dump /dev/stdout",
        "dump /dev/stdout | cat",
        "dump /dev/stdout > file; cat file; ls file.new",
        "dump fifo & cat fifo",
    ] {
        let line = format!("mkfifo -m 600 fifo; {larder_program} {script}");
        let output = Command::new("/bin/sh")
            .args(["-c", &line])
            .current_dir(folder)
            .env("LARDER_SERVER", &address)
            .output()
            .expect("a shell");
        assert_eq!(String::from_utf8_lossy(&output.stdout), archive, "{script}");
    }
    for wrong in ["/none/items", "/none/"] {
        larder_fails(&address, &["dump", wrong], 5, "No such file");
    }
}

#[test]
fn a_dash_is_standard_output_or_input() {
    let (from, to) = (Server::start(&[]), Server::start(&[]));
    fill(&from, 10);
    let folder = tempfile::tempdir().expect("a folder");
    let larder = shell_command();
    let line = format!(
        "{larder} -s {} dump - | gzip > backup.gz && gzip -dc backup.gz | {larder} -s {} load -",
        from.address(),
        to.address()
    );
    let mut shell = Command::new("/bin/sh");
    let output = shell.args(["-ec", &line]).current_dir(folder.path());
    let output = output.output().expect("a shell");
    assert!(output.status.success(), "{output:?}");
    assert_same(&items(&from), &items(&to));
    let files = fs::read_dir(folder.path()).expect("a folder").count();
    assert_eq!(files, 1, "a file has the name -");
    let address = from.address().to_string();
    larder_fails(&address, &["dump", "-", "--resume"], 2, "--resume");
    larder_fails(&address, &["dump", "-", "--keep", "1"], 2, "--keep");
}

#[test]
fn archives_compressed_by_gzip_are_loaded() {
    let from = Server::start(&[]);
    fill(&from, 200);
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| path_text(&folder.path().join(name)).to_owned();
    let archive = path("items");
    larder_ok(&from.address().to_string(), &["dump", &archive]);
    let (code, output) = run(Command::new("gzip").arg(&archive), "");
    assert_eq!(code, Some(0), "{output}");
    let archive = path("items.gz");
    let bytes = fs::read(&archive).expect("an archive");

    let to = Server::start(&[]);
    let address = to.address().to_string();
    larder_ok(&address, &["load", &archive]);
    assert_same(&items(&from), &items(&to));
    let output = larder(&address, &["load", "--replace"], &bytes);
    assert!(output.status.success(), "{output:?}");

    let cut = path("cut.gz");
    fs::write(&cut, &bytes[..bytes.len() / 2]).expect("a file");
    larder_fails(&address, &["load", &cut], 5, "incomplete");
    // The last bytes are the checksum and the size.
    let damaged = path("damaged.gz");
    let mut changed = bytes;
    let checksum = changed.len() - 8;
    changed[checksum] ^= 1;
    fs::write(&damaged, changed).expect("a file");
    larder_fails(&address, &["load", &damaged], 5, "checksum");
}

#[test]
fn a_damaged_gzip_file_stores_nothing_and_a_damaged_pipe_advises_a_flush() {
    let (from, to) = (Server::start(&[]), Server::start(&[]));
    fill(&from, 5000);
    let mut bytes = larder(&from.address().to_string(), &["dump", "--gzip"], b"").stdout;
    let checksum = bytes.len() - 8;
    bytes[checksum] ^= 1;
    let damaged = text_file("");
    fs::write(damaged.path(), &bytes).expect("a file");
    let address = to.address().to_string();
    larder_fails(
        &address,
        &["load", path_text(damaged.path())],
        5,
        "Nothing was stored",
    );
    let mut redirected = command();
    redirected.args(["-s", &address, "load"]);
    let output = redirected.stdin(damaged.reopen().expect("a file")).output();
    assert_eq!(output.expect("the client").status.code(), Some(5));
    assert_eq!(to.connect().stat("total_items"), 0);

    let output = larder(&address, &["load"], &bytes);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(5));
    assert!(
        error.contains("cannot be trusted") && error.contains("`larder flush`"),
        "{error}"
    );
    assert!(!error.contains("--after"), "{error}");
}

/// O_TMPFILE fails on overlayfs, the file system of containers, before Linux 6.10.
#[test]
fn a_dump_needs_no_tmpfile_of_the_file_system() {
    needs!("strace");
    let server = Server::start(&[]);
    fill(&server, 10);
    let folder = tempfile::tempdir().expect("a folder");
    let mut command = Command::new("strace");
    command.args(["-qq", "-o", "/dev/null", "-P", path_text(folder.path())]);
    command.args(["-e", "inject=?open,openat:error=EOPNOTSUPP", LARDER, "dump"]);
    command.env("TMPDIR", folder.path());
    command.env("LARDER_SERVER", server.address().to_string());
    let (code, output) = run(&mut command, "");
    if output.contains("PTRACE") {
        skip("this host does not allow strace");
        return;
    }
    assert_eq!(code, Some(0), "{output}");
    let files = fs::read_dir(folder.path()).expect("a folder").count();
    assert_eq!(files, 0, "the temporary file has no name");
}

#[test]
fn a_dump_works_without_the_folder_for_temporary_files() {
    let server = Server::start(&[]);
    fill(&server, 10);
    let environment = [("TMPDIR", "/proc/none")];
    let address = server.address().to_string();
    let output = larder_with(&address, &["dump"], b"", &environment);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_file_that_is_mounted_into_a_container_is_written_in_place() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    larder_ok(&address, &["set", "a", "1"]);
    let folder = tempfile::tempdir().expect("a folder");
    let larder_program = shell_command();
    let script = format!(
        "mkdir host && mount -t tmpfs host host && echo old > host/items && touch items && \
         mount --bind host/items items || exit 77; \
         {larder_program} dump items && cat host/items && ls -A"
    );
    let output = Command::new("unshare")
        .args(["--mount", "--map-root-user", "sh", "-c", &script])
        .current_dir(folder.path())
        .env("LARDER_SERVER", &address)
        .output()
        .expect("unshare of util-linux");
    let errors = String::from_utf8_lossy(&output.stderr);
    if errors.contains("unshare") || output.status.code() == Some(77) {
        skip(&format!("no mounts: {errors}"));
        return;
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let expected = "ms a 1\r\n1\r\nmn\r\nhost\nitems\n";
    assert_eq!(text, expected, "{errors}");
}

#[test]
fn a_dump_reports_nodes_that_are_down_and_saves_the_others() {
    let nodes = [(); 2].map(|()| Server::start(&[]));
    let [one, two] = nodes.each_ref().map(|node| node.address().to_string());
    larder_ok(&one, &["set", "a", "1"]);
    larder_ok(&two, &["set", "b", "2"]);
    let down = format!("127.0.0.1:{}", free_port());
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("items");
    let dump = ["dump", path_text(&path)];

    let output = larder(&format!("{one},{down},{two}"), &dump, b"");
    assert_eq!(output.status.code(), Some(3));
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    let reason = format!("larder: cannot connect to {down}: Connection refused");
    assert!(errors.contains(&reason), "{errors}");
    assert!(errors.contains("1 of 3 servers failed"), "{errors}");
    let archive = fs::read_to_string(&path).expect("an archive");
    assert_eq!(archive, "ms a 1\r\n1\r\nms b 1\r\n2\r\nmn\r\n");

    // It breaks after `stats`.
    let output = larder(
        &format!("{},{one}", stalling_server()),
        &[&dump[..], &["--timeout", "2"]].concat(),
        b"",
    );
    assert_eq!(output.status.code(), Some(4));
    let last = fs::read_to_string(&path).expect("an archive");
    assert_eq!(last, "ms a 1\r\n1\r\nmn\r\n");

    for servers in [down.clone(), format!("{down},{down}")] {
        larder_fails(&servers, &dump, 3, &down);
        assert_eq!(fs::read_to_string(&path).expect("an archive"), last);
    }
    // The failed dump is resumed, and not the last one, whose items are old.
    larder_ok(&two, &["dump", "--resume", path_text(&path)]);
    let archive = fs::read_to_string(&path).expect("an archive");
    assert_eq!(archive, "ms b 1\r\n2\r\nmn\r\n");
}

#[test]
fn old_backups_are_deleted_after_a_complete_one() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    larder_ok(&address, &["set", "a", "1"]);
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path();
    let old = |day| format!("backup-2020-01-0{day}T000000Z.larder");
    // The clock was wrong once.
    let future = "backup-2999-01-01T000000Z.larder";
    let others = [
        "backup-2020-01-01T000000Z.larder.gz",
        "backup-2020-01-01.larder",
        "items.larder",
    ];
    let names = [&old(1), &old(2), &old(3), future];
    for name in names.into_iter().chain(others) {
        fs::write(path.join(name), "x").expect("a file");
    }
    fs::create_dir(path.join(old(4))).expect("a folder");
    symlink("items.larder", path.join(old(5))).expect("a link");
    let list = || -> Vec<String> {
        let entries = fs::read_dir(path).expect("a folder").flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    };
    let before = list();
    let keep = ["dump", "--keep", "3", path_text(path)];

    // Nothing is deleted if a server is missing.
    let down = format!("127.0.0.1:{}", free_port());
    larder_fails(&down, &keep, 3, &down);
    assert_eq!(list(), before);
    larder_fails(&format!("{address},{down}"), &keep, 3, "1 of 2");
    let partial = list().into_iter().find(|name| !before.contains(name));
    let partial = partial.expect("a backup of the other server");

    let output = larder(&address, &[&keep[..], &["--json"]].concat(), b"");
    let json: serde_json::Value = serde_json::from_slice(&output.stderr).expect("JSON");
    let newest = Path::new(json["file"].as_str().expect("a path"));
    assert_eq!(mode(newest), 0o600);
    let archive = fs::read_to_string(newest).expect("an archive");
    assert_eq!(archive, "ms a 1\r\n1\r\nmn\r\n");
    let newest = newest.file_name().expect("a name").to_string_lossy();
    let (four, five) = (old(4), old(5));
    let mut expected = vec![&*newest, &partial, future, &four, &five];
    expected.extend(others);
    expected.sort_unstable();
    assert_eq!(list(), expected);

    larder_fails(&address, &["dump", "--keep", "0", path_text(path)], 2, "0");
    let file = path.join("items.larder");
    larder_fails(
        &address,
        &["dump", "--keep", "1", path_text(&file)],
        2,
        "directory",
    );
}

#[test]
fn load_continues_after_a_key_and_add_keeps_existing_items() {
    let (from, to) = (Server::start(&[]), Server::start(&[]));
    fill(&from, 300);
    let [from_at, to_at] = [&from, &to].map(|server| server.address().to_string());
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("items").to_string_lossy().into_owned();
    larder_ok(&from_at, &["dump", &path, "--prefix", "user:"]);
    let archive = fs::read(&path).expect("an archive");
    let lines = archive.split(|&byte| byte == b'\n');
    let keys: Vec<&[u8]> = lines
        .filter_map(|line| {
            line.strip_prefix(b"ms user:")?
                .split(|&byte| byte == b' ')
                .next()
        })
        .collect();
    assert_eq!(keys.len(), 300);
    let key = format!("user:{}", String::from_utf8_lossy(keys[99]));
    assert_eq!(
        larder_json(&to_at, &["load", &path, "--after", &key])["items"],
        200
    );
    assert_eq!(to.connect().stat("curr_items"), 200);
    let json = larder_json(&to_at, &["load", &path, "--add"]);
    assert_eq!(
        (&json["items"], &json["present"]),
        (&100.into(), &200.into())
    );
    larder_fails(&to_at, &["load", &path, "--after", "none"], 1, "not found");
    larder_fails(&to_at, &["load", "/none"], 5, "/none");
    fs::write(&path, "hello\r\n").expect("a file");
    larder_fails(&to_at, &["load", &path], 5, "not an archive");
}

#[test]
fn load_distributes_items_by_the_placement_of_the_client() {
    needs!("memcached");
    let from = Server::memcached(&[]);
    fill(&from, 3000);
    let all = items(&from);
    let nodes = [(); 3].map(|()| Server::start(&[]));
    let addresses = nodes.each_ref().map(|node| node.address().to_string());
    let several = addresses.join(",");
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let archive = path("items");
    larder_ok(&from.address().to_string(), &["dump", &archive]);
    larder_fails(&several, &["load", &archive], 2, "--placement");
    let placed = ["--placement", "ketama-weighted"];
    let load = [&placed[..], &["load", &archive]].concat();
    let json = larder_json(&several, &load);
    assert_eq!(json["items"], 3003, "{json}");
    for (index, node) in nodes.iter().enumerate() {
        let count = json["servers"][index]["items"].as_u64().expect("a count");
        assert_eq!(json["servers"][index]["server"], addresses[index]);
        assert!(count > 100, "{json}");
        assert_eq!(node.connect().stat("curr_items"), count);
    }
    for key in ["user:7", "user:8", "user:9", "base64:YSBiDQoA"] {
        larder_ok(&several, &[&placed[..], &["inspect", key]].concat());
    }
    let mut distributed = Items::new();
    for node in &nodes {
        distributed.extend(items(node));
    }
    assert_same(&all, &distributed);

    // Dump: with `--placement` only items on the server where the client would look for them.
    let mut others = addresses.iter();
    let other = others.find(|node| larder(node, &["get", "user:7"], b"").status.code() == Some(1));
    let other = other.expect("a node without the key");
    larder_ok(other, &["set", "user:7", "stray"]);
    larder_ok(&several, &["dump", &path("every")]);
    larder_ok(&several, &[&placed[..], &["dump", &path("owned")]].concat());
    let to = Server::start(&[]);
    let address = to.address().to_string();
    assert_eq!(
        larder_json(&address, &["load", &path("every")])["items"],
        3004
    );
    assert_eq!(
        larder_json(&address, &["load", "--replace", &path("owned")])["items"],
        3003
    );
    assert_same(&all, &items(&to));

    // An unreachable node is reported before anything is stored.
    larder_ok(&several, &["flush", "--yes"]);
    let mut nodes = Vec::from(nodes);
    drop(nodes.pop());
    larder_fails(&several, &load, 3, &addresses[2]);
    assert_eq!(larder_ok(&addresses[0], &["keys"]), "");
}

#[test]
fn an_interrupted_load_to_several_servers_is_resumed() {
    let from = Server::start(&[]);
    fill(&from, 300);
    let nodes = [(); 2].map(|()| Server::start(&[]));
    let several = nodes.each_ref().map(|node| node.address().to_string());
    let several = several.join(",");
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("items").to_string_lossy().into_owned();
    larder_ok(&from.address().to_string(), &["dump", &path]);
    let whole = fs::read(&path).expect("an archive");
    fs::write(&path, &whole[..whole.len() / 2]).expect("a file");
    let load = ["--placement", "dalli", "load", &path];
    let output = larder(&several, &load, b"");
    assert_eq!(output.status.code(), Some(5));
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    let key = errors
        .split_once("--after ")
        .and_then(|(_, rest)| rest.split_whitespace().next());
    let key = key.unwrap_or_else(|| panic!("{errors}"));
    let half: u64 = nodes
        .iter()
        .map(|node| node.connect().stat("curr_items"))
        .sum();
    assert!(half > 0 && half < 303, "{half}");
    fs::write(&path, &whole).expect("a file");
    let json = larder_json(&several, &[&load[..], &["--after", key]].concat());
    assert_eq!(json["items"], 303 - half);
    let mut distributed = Items::new();
    for node in &nodes {
        distributed.extend(items(node));
    }
    assert_same(&items(&from), &distributed);
}

#[test]
fn load_reports_rejected_and_expired_items() {
    let to = Server::start(&["-I", "2k"]);
    let address = to.address().to_string();
    let large = vec![b'x'; 5000];
    let archive = [
        &b"ms a 1\r\nv\r\nms large 5000 F1\r\n"[..],
        &large,
        b"\r\nms gone 1 T10000000\r\nv\r\nms b 1\r\nv\r\nmn\r\n",
    ]
    .concat();
    let output = larder(&address, &["load", "--json"], &archive);
    assert_eq!(output.status.code(), Some(1));
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((&json["items"], &json["refused"]), (&2.into(), &1.into()));
    assert_eq!(json["expired"], 1);
    assert!(String::from_utf8_lossy(&output.stderr).contains("too large"));
    assert_eq!(larder_ok(&address, &["get", "b"]), "v");
}

#[test]
fn files_of_memcached_tool_are_loaded_and_their_missing_end_is_reported() {
    let to = Server::start(&[]);
    let address = to.address().to_string();
    let file = text_file("add a 0 0 1\r\nv\r\nadd b 0 0 1\r\nw\r\n");
    let words = ["load", path_text(file.path())];
    larder_fails(&address, &words, 5, "memcached-tool");
    assert_eq!(larder_ok(&address, &["get", "b"]), "w");
}

/// Loads `archive` from a pipe. Returns the exit code, the summary and the messages.
fn load(
    server: &Server,
    options: &[&str],
    archive: impl AsRef<[u8]>,
) -> (Option<i32>, serde_json::Value, String) {
    let words = [&["load", "--json"], options].concat();
    let output = larder(&server.address().to_string(), &words, archive.as_ref());
    let summary = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), summary, errors)
}

/// Servers that differ in their CAS values and in what a refused write does.
fn load_targets() -> [Server; 5] {
    [
        Server::start(&[]),
        Server::start(&["-C"]),
        Server::memcached(&[]),
        Server::memcached(&["-C"]),
        Server::memcached(&["-M"]),
    ]
}

#[test]
fn load_keeps_existing_items_unless_it_may_replace_them() {
    needs!("memcached");
    let archive = "ms a 3\r\nold\r\nms b 3 I\r\nold\r\nms a 3\r\nold\r\nms c 3 I\r\nold\r\nmn\r\n";
    let oversized = format!("ms a 2000000\r\n{}\r\nmn\r\n", "x".repeat(2_000_000));
    for server in load_targets() {
        let mut client = server.connect();
        client.ask("ms a 3\r\nnew\r\nms b 3\r\nnew\r\n", "HD\r\nHD\r\n");
        let (code, summary, errors) = load(&server, &[], archive);
        assert_eq!(code, Some(1), "{errors}");
        assert!(errors.contains("--replace"), "{errors}");
        assert_eq!(
            (&summary["items"], &summary["present"]),
            (&1.into(), &3.into())
        );
        assert_eq!(load(&server, &["--add"], archive).0, Some(0));
        assert_eq!(load(&server, &[], &oversized).1["refused"], 1);
        client.ask("mg a v\r\nmg b v\r\n", "VA 3\r\nnew\r\n".repeat(2));
        client.ask("mg c v\r\n", "VA 3 X W\r\nold\r\n");
        assert_eq!(load(&server, &["--replace"], archive).0, Some(0));
        client.ask("mg a v\r\n", "VA 3\r\nold\r\n");
    }
}

#[test]
fn the_last_record_of_a_key_wins_in_an_empty_server() {
    needs!("memcached");
    // Keys repeat within a batch, in the next one and much later. Some records are stale.
    let mut archive = String::new();
    let mut expected = BTreeMap::new();
    for number in 0..8000_usize {
        let key = number % [7, 900, 3001][number % 3];
        let (flag, mark) = match number % 1013 {
            0..3 if number > 4000 => (" I", " X W"),
            _ => ("", ""),
        };
        archive.push_str(&format!("ms k{key} 4{flag}\r\n{number:04}\r\n"));
        expected.insert(
            format!("mg k{key} v\r\n"),
            format!("VA 4{mark}\r\n{number:04}\r\n"),
        );
    }
    archive.push_str("mn\r\n");
    let outgrown = format!(
        "ms a 1\r\nv\r\nms a 2000000\r\n{}\r\nmn\r\n",
        "x".repeat(2_000_000)
    );
    for server in load_targets() {
        let (code, summary, errors) = load(&server, &[], &archive);
        assert_eq!(
            (code, &summary["items"]),
            (Some(0), &8000.into()),
            "{errors}"
        );
        server.connect().ask_all(expected.clone().into_iter());
        assert_eq!(load(&server, &[], &outgrown).0, Some(1));
        server.connect().ask("mg a v\r\n", "EN\r\n");
    }
}

#[test]
fn a_repeated_key_does_not_overwrite_what_a_client_has_stored_meanwhile() {
    let server = Server::start(&[]);
    let mut load = command();
    load.args(["-s", &server.address().to_string(), "load"]);
    let mut load = Running::start(
        load.stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null()),
    );
    let mut pipe = load.stdin.take().expect("a pipe");
    for number in 0..3000 {
        write!(pipe, "ms k{number} 3\r\nold\r\n").expect("a reader");
    }
    let mut client = server.connect();
    client.await_stat("curr_items", |count| count >= 1000);
    client.ask("ms k0 3\r\nnew\r\nms k1 3\r\nnew\r\n", "HD\r\nHD\r\n");
    write!(pipe, "ms k0 3\r\nold\r\nms k1 3 I\r\nold\r\nmn\r\n").expect("a reader");
    drop(pipe);
    assert_eq!(load.wait().expect("an exit status").code(), Some(1));
    client.ask("mg k0 v\r\nmg k1 v\r\n", "VA 3\r\nnew\r\n".repeat(2));
}

#[test]
fn joined_archives_are_loaded_and_resumed_whole() {
    let from = Server::start(&[]);
    let address = from.address().to_string();
    for key in ["a", "b", "c"] {
        larder_ok(&address, &["set", key, "v"]);
    }
    for format in [&[][..], &["--gzip"]] {
        let dump = |prefix| {
            larder(
                &address,
                &[&["dump", "--prefix", prefix], format].concat(),
                b"",
            )
            .stdout
        };
        let joined = [dump("a"), dump("none"), dump("b")].concat();
        let (code, summary, _) = load(&Server::start(&[]), &[], &joined);
        assert_eq!((code, &summary["items"]), (Some(0), &2.into()));
        for rest in [&dump("c")[..8], b"something else\n"] {
            let (code, summary, _) = load(&Server::start(&[]), &[], [&joined, rest].concat());
            assert_eq!((code, &summary["items"]), (Some(5), &2.into()));
        }

        let file = text_file("");
        fs::write(file.path(), joined).expect("a file");
        let path = path_text(file.path());
        larder_ok(
            &address,
            &[&["dump", "--resume", "--prefix", "c", path], format].concat(),
        );
        let to = Server::start(&[]);
        assert_eq!(
            larder_json(&to.address().to_string(), &["load", path])["items"],
            3
        );
    }
}

#[test]
fn a_text_dump_is_stored_as_a_server_would_and_its_losses_are_reported() {
    let server = Server::start(&["-I", "2k"]);
    let dump = format!(
        "Dumping memcache contents\n  Number of buckets: 1\nDumping bucket 1 - 3 total items\n\
         add old 0 1518017432 1\r\nv\r\nadd large 0 0 5000\r\n{}\r\n\r\nset session 0 3600 1\r\nv\r\n\n",
        "x".repeat(5000)
    );
    let (code, summary, errors) = load(&server, &[], &dump);
    assert_eq!(code, Some(5));
    for name in ["items", "expired", "refused"] {
        assert_eq!(summary[name], 1, "{summary}");
    }
    assert!(
        errors.contains("too large") && errors.contains("text dump"),
        "{errors}"
    );
    let item = larder_json(&server.address().to_string(), &["inspect", "session"]);
    assert!(
        (3000..=3600).contains(&item["ttl_s"].as_u64().expect("a TTL")),
        "{item}"
    );
    assert_eq!(load(&server, &[], &dump).0, Some(1));
}

#[test]
fn an_archive_can_be_sent_to_a_server_directly() {
    let (from, to) = (Server::start(&[]), Server::start(&[]));
    fill(&from, 100);
    let child = command()
        .arg("dump")
        .env("LARDER_SERVER", from.address().to_string())
        .stderr(Stdio::null())
        .output();
    let mut client = to.connect();
    client.send(child.expect("a dump").stdout);
    for _ in 0..103 {
        client.expect("HD\r\n");
    }
    client.expect("MN\r\n");
    assert_same(&items(&from), &items(&to));
}
