//! Word wrapping for messages and help text, to fit the terminal.

use std::os::fd::AsFd;

use rustix::termios::tcgetwinsize;
use textwrap::core::display_width;
use textwrap::{Options, WordSplitter};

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
    let lines = text.split('\n').map(|line| wrap_line(line, width_max));
    lines.collect::<Vec<_>>().join("\n")
}

fn wrap_line(line: &str, width_max: usize) -> String {
    if display_width(line.trim_end()) <= width_max {
        return line.to_owned();
    }
    let column = line.trim_end().rfind("  ").map_or(0, |at| at + 2);
    let (text_start, indent) = match display_width(&line[..column]) {
        // A deep indent would leave too little room for the text.
        indent if indent > width_max / 2 => (0, 4),
        indent => (column, indent),
    };
    let (head, text) = line.split_at(text_start);
    let indent = " ".repeat(indent);
    // Options, keys and paths stay whole, so that they can be copied.
    let options = Options::new(width_max)
        .initial_indent(head)
        .subsequent_indent(&indent)
        .break_words(false)
        .word_splitter(WordSplitter::NoHyphenation);
    // If the first word does not fit after the leading spaces, they would remain as an empty line.
    textwrap::fill(text, options)
        .trim_start_matches('\n')
        .to_owned()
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
            ("  a-very-long-word b", "  a-very-long-word\n  b"),
            ("        a-word b", "    a-word\n    b"),
            ("a-very-long-word b", "a-very-long-word\nb"),
        ] {
            let width = if text.contains('a') { 10 } else { 9 };
            assert_eq!(wrap_at(text, width), expected, "{text:?}");
            assert_eq!(wrap_at(text, usize::MAX), text);
        }
    }
}
