//! Idle times are in seconds wherever they leave the store, although traffic advances its clock.

use rustix::process::Signal;

use crate::support::values::incompressible;
use crate::support::{Client, Server, path_text};

/// The `la` field of a reply.
fn last_access(reply: &str) -> i64 {
    let field = reply.split(' ').find_map(|word| word.strip_prefix("la="));
    field.and_then(|number| number.parse().ok()).expect(reply)
}

/// The idle time of the key `idle`, which `me`, `mg` and a listing must agree on.
fn idle_s(client: &mut Client) -> i64 {
    client.ask("debugtime p\r\n", "OK\r\n");
    let idle_s = last_access(&client.command("me idle"));
    client.ask("mg idle l u\r\n", format!("HD l{idle_s}\r\n"));
    client.send("lru_crawler metadump all\r\n");
    let lines = std::iter::repeat_with(|| client.line()).take_while(|line| line != "END");
    let listed: Vec<_> = lines.filter(|line| line.starts_with("key=idle ")).collect();
    let now_s = client.stat("time").cast_signed();
    assert_eq!(now_s - last_access(&listed[0]), idle_s);
    idle_s
}

#[test]
fn idle_times_stay_in_seconds_beside_traffic_and_across_a_restart() {
    let value = incompressible(400_000);
    for option in ["--memory-file", "--snapshot"] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("items");
        let flags = ["-m", "8", option, path_text(&file)];
        let mut server = Server::start(&flags);
        let mut client = server.connect();
        client.ask("debugtime p\r\n", "OK\r\n");
        // Traffic before the item was stored must not count either.
        for key in ["early", "idle"] {
            client.ask(format!("ms {key} 1\r\nx\r\n"), "HD\r\n");
            for _ in 0..40 {
                client.ask(format!("ms large 400000\r\n{value}\r\n"), "HD\r\n");
            }
        }
        assert_eq!(idle_s(&mut client), 0);
        client.ask("debugtime 5000\r\n", "OK\r\n");
        assert_eq!(idle_s(&mut client), 5000);
        let saved_at_s = client.stat("time").cast_signed();
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());

        // The saved time is ahead of the real one, so the server was not down for any time that would count.
        let server = Server::start(&flags);
        let mut client = server.connect();
        let restored_s = idle_s(&mut client);
        let real_s = client.stat("time").cast_signed() - (saved_at_s - 5000);
        let elapsed_s = restored_s - 5000;
        assert!(
            (0..=real_s + 2).contains(&elapsed_s),
            "{option}: {restored_s}"
        );
    }
}
