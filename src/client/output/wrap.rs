//! Word wrapping for messages and help text, to fit the terminal.

use std::fmt::Write;
use std::os::fd::AsFd;

use rustix::termios::tcgetwinsize;

/// Returns the width of the terminal, or `usize::MAX` if `output` is not a terminal or reports no width.
pub(crate) fn terminal_width(output: impl AsFd) -> usize {
    let width = tcgetwinsize(output).map_or(0, |size| usize::from(size.ws_col));
    if width == 0 { usize::MAX } else { width }
}

/// Wraps text at spaces to fit the terminal.
pub(crate) fn wrap(text: &str, output: impl AsFd) -> String {
    wrap_at(text, terminal_width(output))
}

/// Wraps text at `width_max`. A line with double spaces is treated as a table row: its continuation lines are indented
/// to align with the text after the last double space.
pub(crate) fn wrap_at(text: &str, width_max: usize) -> String {
    let mut wrapped = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let column = line.trim_end().rfind("  ");
        let indent = column.map_or(0, |at| visible_width(&line[..at + 2]));
        // A deep indent would leave too little room for the text.
        let indent = if indent > width_max / 2 { 4 } else { indent };
        let mut used = 0;
        for word in line.split_inclusive(' ') {
            if used > indent && used + visible_width(word.trim_end()) > width_max {
                wrapped.truncate(wrapped.trim_end().len());
                let _ = write!(wrapped, "\n{:indent$}", "");
                used = indent;
            }
            wrapped.push_str(word);
            used += visible_width(word);
        }
    }
    wrapped
}

/// Counts characters, excluding colour escape sequences.
fn visible_width(text: &str) -> usize {
    let mut parts = text.split('\x1b');
    let plain = parts.next().unwrap_or_default().chars().count();
    let coloured = parts.map(|part| part.split_once('m').map_or("", |(_, rest)| rest));
    plain + coloured.map(|part| part.chars().count()).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_wrap_at_spaces_and_align_with_their_last_column() {
        for (text, expected) in [
            ("one two three\nfour\n", "one two\nthree\nfour\n"),
            ("a  one two three\n", "a  one two\n   three\n"),
            (
                "\x1b[31ma\x1b[0m  one two three",
                "\x1b[31ma\x1b[0m  one two\n   three",
            ),
            (
                "name  title  one two three",
                "name\n    title\n    one\n    two\n    three",
            ),
            ("a-very-long-word b", "a-very-long-word\nb"),
        ] {
            let width = if text.contains('a') { 10 } else { 9 };
            assert_eq!(wrap_at(text, width), expected, "{text:?}");
            assert_eq!(wrap_at(text, usize::MAX), text);
        }
    }
}
