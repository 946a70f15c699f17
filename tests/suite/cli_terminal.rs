//! The programs on a terminal: narrow output, the question of `larder bench`, and the password prompt.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;

use crate::support::cli::{larder, larder_fails, larder_ok, shell_command};
use crate::support::server::larderd;
use crate::support::terminal::{CTRL_C, Terminal};
use crate::support::third_party::needs;
use crate::support::{Server, path_text, text_file};

/// The output of a command on a terminal with this many columns.
fn on_terminal(server: &str, width: usize, words: &str) -> String {
    let line = format!("stty cols {width}; {} {words}; echo END", shell_command());
    let mut terminal = Terminal::run(&line, &[("LARDER_SERVER", server)]);
    terminal.expect("END").replace('\r', "")
}

#[test]
fn lines_break_between_words() {
    needs!("script");
    let server = Server::start(&["-c", "2"]);
    let address = server.address().to_string();
    let _other = server.connect();
    for width in [50, 80] {
        for words in [
            "doctor",
            "--help",
            "get",
            "frob",
            "-s localhost:1 ping",
            "size",
        ] {
            let text = on_terminal(&address, width, words);
            let long = text.lines().find(|line| line.chars().count() > width);
            assert_eq!(long, None, "{words}: {text}");
        }
    }
    // No word is cut.
    let words: Vec<&str> = "--help".split(' ').collect();
    let help = larder(&address, &words, b"").stdout;
    let help = String::from_utf8(help).expect("text");
    let narrow = on_terminal(&address, 50, "--help");
    assert!(
        narrow.split_whitespace().eq(help.split_whitespace()),
        "{narrow}"
    );
}

#[test]
fn top_shows_what_a_trial_compares_in_80_columns() {
    needs!("script");
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let text = on_terminal(&address, 80, "top --count 1 --interval 0.01");
    let titles = text.lines().find(|line| line.contains("GETS/S"));
    for title in ["ITEMS", "MEMORY", "EVICTIONS/S"] {
        assert!(titles.is_some_and(|line| line.contains(title)), "{text}");
    }
}

#[test]
fn top_keeps_the_released_order_of_its_columns_in_a_pipe() {
    let server = Server::start(&[]);
    let words = ["top", "--count", "1", "--interval", "0.01"];
    let text = larder_ok(&server.address().to_string(), &words);
    let titles = text.lines().next().expect("a line");
    assert!(titles.ends_with("CLIENTS  ITEMS"), "{text}");
}

const SHORT_BENCH: &str = "bench --connections 1 --keys 10 --requests 10";

/// Runs a short load test on a terminal, and answers its question. Returns whether it has asked, and its exit code.
fn bench(server: &Server, words: &str, answer: &str) -> (bool, Option<i32>) {
    let line = format!("{} {SHORT_BENCH} {words}", shell_command());
    let address = server.address().to_string();
    let line = format!("{line}; code=$?; echo END; exit $code");
    let mut terminal = Terminal::run(&line, &[("LARDER_SERVER", &address)]);
    // The terminal keeps the answer until it is read.
    terminal.press(format!("{answer}\r"));
    let question = format!("evict the items of {address}. Continue? [y/N] ");
    let has_asked = terminal.expect("END").contains(&question);
    (has_asked, terminal.wait())
}

#[test]
fn bench_asks_before_it_writes_beside_other_items() {
    needs!("script");
    let server = Server::start(&[]);
    let address = server.address().to_string();
    larder_ok(&address, &["set", "4915550123", "session"]);
    for words in ["--preload --sets 0", "--cache-aside", "--sets 100"] {
        assert_eq!(bench(&server, words, ""), (true, Some(1)), "{words}");
    }
    assert_eq!(bench(&server, "--sets 0", ""), (false, Some(0)));
    assert_eq!(server.connect().stat("cmd_set"), 1);
    assert_eq!(bench(&server, "--preload", "y"), (true, Some(0)));
    assert_eq!(server.connect().stat("curr_items"), 11);
    assert_eq!(bench(&server, "--preload", "n"), (true, Some(1)));
}

#[test]
fn bench_fails_without_yes_if_nobody_can_be_asked() {
    needs!("script");
    let server = Server::start(&[]);
    let address = server.address().to_string();
    larder_ok(&address, &["set", "session", "1"]);
    for words in ["< /dev/null", "2> /dev/null"] {
        assert_eq!(bench(&server, words, "y"), (false, Some(2)), "{words}");
    }
    for words in ["--json", "> /dev/null"] {
        assert_eq!(bench(&server, words, ""), (true, Some(1)), "{words}");
    }
    larder_fails(&address, &["bench", "--preload", "--json"], 2, "--yes");
    assert_eq!(server.connect().stat("cmd_set"), 1);
    assert_eq!(bench(&server, "--yes < /dev/null", ""), (false, Some(0)));
}

#[test]
fn bench_asks_if_a_proxy_closes_the_connection_on_stats() {
    needs!("script");
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = proxy.local_addr().expect("an address").to_string();
    let line = format!("{} {SHORT_BENCH}", shell_command());
    let mut terminal = Terminal::run(&line, &[("LARDER_SERVER", &address)]);
    let (connection, _) = proxy.accept().expect("a client");
    let request = BufReader::new(connection).lines().next();
    assert_eq!(request.expect("a request").expect("text"), "stats");
    terminal.expect("[y/N] ");
    terminal.press("n\r");
    assert_eq!(terminal.wait(), Some(1));
}

#[test]
fn bench_does_not_ask_about_its_own_items_if_it_can_list_them() {
    needs!("script");
    for (flags, protocol, can_list) in [
        (&[][..], "text", true),
        (&["-X"], "text", false),
        (&["-B", "binary"], "binary", false),
    ] {
        let server = Server::start(flags);
        let first = format!("--protocol {protocol} --preload --key-size 30");
        assert_eq!(bench(&server, &first, ""), (false, Some(0)), "{flags:?}");
        let second = bench(&server, &format!("--protocol {protocol}"), "y");
        assert_eq!(second, (!can_list, Some(0)), "{flags:?}");
    }
}

/// Types a line before the prompt of `--hash-password` appears, and these keys right after it. Returns the output,
/// which ends with the exit code and the modes of the terminal.
fn at_password_prompt(keys: &[u8]) -> String {
    let line = r#"read -r go; "$DAEMON" --hash-password app; echo "code $?"; stty -a; echo END"#;
    let mut terminal = Terminal::run(line, &[("DAEMON", path_text(&larderd()))]);
    terminal.press("go\nstray\n");
    terminal.expect("Password: ");
    terminal.press(keys);
    terminal.expect("END")
}

#[test]
fn the_password_prompt_takes_only_what_follows_it_and_hides_it() {
    needs!("script");
    let output = at_password_prompt(b"sec\tr\xe9t\n");
    assert!(!output.contains("sec\t"), "{output}");
    assert!(output.contains(" echo "), "{output}");
    let entry = output.lines().find(|line| line.starts_with("app:"));
    let users = text_file(entry.expect("an entry"));
    let server = Server::start(&["-Y", path_text(users.path())]);
    let login = b"set login 0 0 11\r\napp sec\tr\xe9t\r\n";
    server.connect().ask(login, "STORED\r\n");
}

#[test]
fn an_interrupt_at_the_password_prompt_restores_the_terminal() {
    needs!("script");
    let output = at_password_prompt(format!("sec{CTRL_C}").as_bytes());
    for wanted in ["code 130", " echo ", "intr = ^C;"] {
        assert!(output.contains(wanted), "{wanted}: {output}");
    }
    assert!(!output.contains("app:"), "{output}");
}
