//! `larder` on a terminal: the prompt, its history, progress and units; and commands from standard input.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::admin;
use crate::support::cli::{larder, larder_fails, larder_json, larder_ok, shell_command};
use crate::support::terminal::{CTRL_C, Terminal};
use crate::support::third_party::needs;
use crate::support::values::incompressible;
use crate::support::{Server, path_text};

const CTRL_D: &str = "\x04";
const UP: &str = "\x1b[A";

/// A server, and a user whose history has a folder of its own.
struct PromptSession {
    _server: Server,
    address: String,
    prompt: String,
    folder: tempfile::TempDir,
}

impl PromptSession {
    fn new() -> Self {
        let server = Server::start(&[]);
        let address = server.address().to_string();
        Self {
            _server: server,
            prompt: format!("{address}> "),
            address,
            folder: tempfile::tempdir().expect("a folder"),
        }
    }

    /// Starts `larder` without a command.
    fn open(&self) -> Terminal {
        let environment = [
            ("LARDER_SERVER", self.address.as_str()),
            ("XDG_STATE_HOME", path_text(self.folder.path())),
        ];
        Terminal::run(&shell_command(), &environment)
    }
}

#[test]
fn the_prompt_runs_commands_and_keeps_its_history() {
    needs!("script");
    let session = PromptSession::new();
    let (address, prompt) = (&session.address, &session.prompt);
    let mut terminal = session.open();
    let mut run = |line: &str| {
        terminal.expect(prompt);
        terminal.press(format!("{line}\r"));
        terminal.expect("\n");
    };
    run("set greeting 'hello  you'");
    run("GET greeting");
    run("larder delete nothing");
    run("auth secret");
    run("set password hidden");
    // Typed ahead: the second line waits for the first command.
    run("set 'open\rset k");
    terminal.expect("a quote is not closed");
    terminal.expect("<VALUE>");
    terminal.expect(prompt);
    terminal.press(format!("no command{CTRL_C}"));
    terminal.expect(prompt);
    terminal.press("hotk\t\r");
    terminal.expect("No hot keys.");
    terminal.expect(prompt);
    terminal.press(CTRL_D);
    assert_eq!(terminal.wait(), Some(0));
    assert_eq!(larder_ok(address, &["get", "greeting"]), "hello  you");
    let history = session.folder.path().join("larder/history");
    let mode = fs::metadata(&history).expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let lines = fs::read_to_string(&history).expect("a history");
    let expected = "set greeting 'hello  you'\nGET greeting\nlarder delete nothing\nhotkeys \n";
    assert_eq!(lines, expected);
    // The next prompt continues the history.
    let mut terminal = session.open();
    terminal.expect(prompt);
    terminal.press(format!("{UP}{UP}{UP}\r"));
    terminal.expect("hello  you\r\n");
    terminal.expect(prompt);
    terminal.press("quit\r");
    assert_eq!(terminal.wait(), Some(0));
}

#[test]
fn ctrl_c_stops_the_command_and_returns_to_the_prompt() {
    needs!("script");
    let session = PromptSession::new();
    let prompt = &session.prompt;
    larder_ok(&session.address, &["set", "k", "v"]);
    let mut terminal = session.open();
    for (line, running) in [
        ("monitor", "Ctrl-C stops"),
        ("latency --count 10000000", "of 10000000 round trips"),
        ("bench --yes --duration 1000", "warming up: "),
        ("flush", "[y/N] "),
        ("set k -", "Ctrl-D ends it"),
        ("top", "GETS/S"),
    ] {
        terminal.expect(prompt);
        terminal.press(format!("{line}\r"));
        terminal.expect(running);
        terminal.press(CTRL_C);
    }
    terminal.expect(prompt);
    terminal.press("get k\r");
    terminal.expect("\nv\r\n");
    terminal.expect(prompt);
    terminal.press(CTRL_D);
    assert_eq!(terminal.wait(), Some(0));
}

#[test]
fn output_on_a_terminal_is_for_people() {
    needs!("script");
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let environment = [("LARDER_SERVER", address.as_str())];
    let larder_program = shell_command();
    let line = format!(
        "{larder_program} set k \"$(printf 'a\\033[31m\\377')\"; {larder_program} get k; \
         {larder_program} stats settings; {larder_program} delete k; {larder_program} dump; \
         {larder_program} load"
    );
    let mut terminal = Terminal::run(&line, &environment);
    terminal.expect("stored\r\n");
    terminal.expect("a\\x1b[31m\\xff\r\n");
    terminal.expect("67108864  64.0 MiB\r\n");
    terminal.expect("deleted\r\n");
    terminal.expect("an archive is not readable on a terminal");
    terminal.expect("name the file of an archive");
    assert_eq!(terminal.wait(), Some(2));
}

#[test]
fn commands_in_standard_input_run_in_order() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let input = b"# a comment\nset k 'a b'\n\nget k\nget none\nnonsense\nset k\nhelp frob\nset long -\nx\ny\n";
    let output = larder(&address, &[], input);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.stdout, b"a b\n");
    assert!(errors.contains("larder: line 5: not found"), "{errors}");
    assert!(
        errors.contains("line 6: unknown command `nonsense`"),
        "{errors}"
    );
    assert!(errors.contains("larder: line 7: the following"), "{errors}");
    assert!(
        errors.contains("line 8: unknown command `frob`"),
        "{errors}"
    );
    assert!(errors.contains("4 of 7 commands failed"), "{errors}");
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(larder_ok(&address, &["get", "long"]), "x\ny\n");
    larder_fails(&address, &[], 2, "no command");
}

#[test]
fn help_in_standard_input_is_no_error() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    for (input, code) in [
        ("help\nget none\n", 1),
        ("get none\n--help\n", 1),
        ("help\nget --help\nping\n", 0),
    ] {
        let output = larder(&address, &[], input.as_bytes());
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{input:?}: {errors}");
        assert_eq!(errors.is_empty(), code == 0, "{input:?}: {errors}");
        let counted = errors.contains("1 of 2 commands failed");
        assert_eq!(counted, code == 1, "{input:?}: {errors}");
    }
}

#[test]
fn exit_and_quit_leave_the_prompt_and_end_a_script() {
    needs!("script");
    let session = PromptSession::new();
    for word in ["exit", "QUIT", "\\q"] {
        let mut terminal = session.open();
        terminal.expect(&session.prompt);
        terminal.press(format!("{word}\r"));
        assert_eq!(terminal.wait(), Some(0), "{word}");
        let input = format!("set k {word}\n{word}\nnonsense\n");
        let output = larder(&session.address, &[], input.as_bytes());
        assert_eq!(output.status.code(), Some(0), "{word}");
    }
}

#[test]
fn errors_begin_with_the_name_of_the_program() {
    needs!("script");
    let session = PromptSession::new();
    let mut terminal = session.open();
    for (line, message) in [
        ("get none", "not found"),
        ("get", "the following required arguments"),
        ("cluster", "a command is missing"),
        ("ttl k", "unknown command `ttl`; use `larder inspect KEY`"),
        ("get k --ttl 5", "unknown option `--ttl`"),
        ("touch k soon", "invalid value 'soon'"),
        (
            "client list",
            "unknown command `client`; use `larder clients`",
        ),
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        let output = larder(&session.address, &words, b"");
        let errors = String::from_utf8_lossy(&output.stderr);
        let expected = format!("larder: {message}");
        assert!(errors.starts_with(&expected), "{line}: {errors}");
        terminal.expect(&session.prompt);
        terminal.press(format!("{line}\r"));
        terminal.expect(&expected);
    }
}

#[test]
fn several_keys_are_read_and_deleted() {
    needs!("memcached");
    for server in [Server::start(&[]), Server::memcached(&[])] {
        let address = server.address().to_string();
        larder_ok(&address, &["set", "a", "1"]);
        larder_ok(&address, &["set", "long", "x\ny"]);
        assert_eq!(
            larder_ok(&address, &["mget", "a", "long"]),
            "a     1\nlong  x\\ny\n"
        );
        larder_fails(&address, &["get", "a", "b", "c"], 1, "not found: b c");
        let lines = larder_ok(&address, &["get", "a", "long", "--json"]);
        assert_eq!(lines.lines().count(), 2, "{lines}");
        larder_fails(&address, &["del", "a", "b"], 1, "not found: b");
        larder_fails(&address, &["get", "a"], 1, "not found");
        larder_ok(&address, &["flush_all", "--yes"]);
        assert_eq!(larder_ok(&address, &["keys"]), "");
    }
}

#[test]
fn info_and_ping_show_the_server() {
    needs!("memcached");
    for (server, program) in [
        (Server::start(&["-m", "100"]), "larderd "),
        (Server::memcached(&["-m", "100"]), "memcached "),
    ] {
        let address = server.address().to_string();
        larder_ok(&address, &["set", "k", "v"]);
        larder_ok(&address, &["get", "k"]);
        let text = larder_ok(&address, &["info"]);
        assert!(text.contains(program), "{text}");
        assert!(text.contains(" of 100 MiB"), "{text}");
        assert!(text.contains("hit ratio    100.0 %"), "{text}");
        let info = larder_json(&address, &["info"]);
        assert_eq!(info["items"], 1, "{info}");
        assert_eq!(info["memory_limit_bytes"], 100 << 20, "{info}");
        assert!(larder_ok(&address, &["ping"]).contains("answered in"));
        let ping = larder_json(&address, &["ping"]);
        assert!(ping["round_trip_us"].as_f64() > Some(0.0), "{ping}");
    }
    larder_fails("127.0.0.1:1", &["ping"], 3, "cannot connect");
}

#[test]
fn info_and_the_web_page_agree_about_memory() {
    let (server, admin) = admin::start(&["-m", "8"]);
    let address = server.address().to_string();
    let mut client = server.connect();
    let value = incompressible(100_000);
    // Two items, then more than fit.
    for count in [2, 200] {
        for number in 0..count {
            client.ask(
                format!("set k{number} 0 0 100000\r\n{value}\r\n"),
                "STORED\r\n",
            );
        }
        let page = admin::get(admin, "/").body;
        let (_, tile) = page.split_once("data-tile=\"memory\"").expect("a tile");
        let (_, figure) = tile.split_once("<b>").expect("a figure");
        let (figure, _) = figure.split_once("</i>").expect("a unit");
        let expected = format!("{} of 8.00 MiB", figure.replace("</b> <i>", " "));
        let info = larder_ok(&address, &["info"]);
        let line = info.lines().find(|line| line.starts_with("memory "));
        let line = line.expect("a line");
        assert!(line.contains(&expected), "{expected}: {line}");
    }
}

#[test]
fn a_server_is_selected_by_host_and_port() {
    let server = Server::start(&[]);
    let port = server.address().port().to_string();
    let nowhere = "127.0.0.1:1";
    for options in [
        &["-s", &port][..],
        &["-p", &port],
        &["-h", "127.0.0.1", "-p", &port],
        &["-h", &format!("127.0.0.1:{port}")],
    ] {
        larder_ok(nowhere, &[options, &["ping"]].concat());
        larder_ok(nowhere, &[&["ping"], options].concat());
    }
    larder_fails(nowhere, &["-s", &port, "-p", "1", "ping"], 2, "either");
    larder_fails(nowhere, &["-s", "65536", "ping"], 2, "1 to 65535");
    // Without a host `-h` is a request for help.
    assert!(larder_ok(nowhere, &["-h"]).contains("\nItems:\n  get "));
    assert!(larder_ok(nowhere, &["get", "-h"]).contains("larder get greeting"));
}
