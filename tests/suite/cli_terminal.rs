//! `larder` on a narrow terminal.

use crate::support::Server;
use crate::support::cli::{larder, shell_command};
use crate::support::terminal::Terminal;
use crate::support::third_party::needs;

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
