//! The syntax of systemd's `EnvironmentFile=`: assignments, and the splitting of a value into arguments.
//!
//! There is one deliberate difference. A `#` after whitespace and outside of quotes starts a comment, as in a shell and
//! in the rest of the configuration file, whereas systemd appends the comment to the value.

/// The value of an assignment, without its quotes and escapes.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct AssignedValue {
    pub(super) text: String,
    /// The parts that a shell would expand, such as `$LISTEN`. systemd passes them on literally.
    pub(super) expansions: Vec<String>,
}

/// Splits `NAME=VALUE`. Only names in capitals are variables, because `port=11211` is an option.
pub(super) fn split_assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let name = name.trim();
    let is_name = name.starts_with(|first: char| first.is_ascii_uppercase())
        && name
            .chars()
            .all(|letter| matches!(letter, 'A'..='Z' | '0'..='9' | '_'));
    is_name.then_some((name, value))
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Quoting {
    /// Before the value, or after a closing quote. Only here does a quote open a quoted part.
    Between,
    Unquoted,
    Single,
    Double,
}

/// Reads the value that starts with `first`. `next_line` is called while a quote is open, and after a trailing
/// backslash. Returns `None` if the file ends inside quotes.
pub(super) fn read_value<'t>(
    first: &'t str,
    mut next_line: impl FnMut() -> Option<&'t str>,
) -> Option<AssignedValue> {
    let mut reader = ValueReader {
        value: AssignedValue::default(),
        quoting: Quoting::Between,
        spaces: String::new(),
    };
    let mut line = first;
    loop {
        let is_continued = reader.read_line(line) == LineEnd::Continued;
        let is_quoted = matches!(reader.quoting, Quoting::Single | Quoting::Double);
        if !is_continued && !is_quoted {
            return Some(reader.value);
        }
        if !is_continued {
            reader.value.text.push('\n');
        }
        match next_line() {
            Some(next) => line = next,
            None if is_quoted => return None,
            None => return Some(reader.value),
        }
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum LineEnd {
    Plain,
    /// The line ends with a backslash, so the value continues on the next line.
    Continued,
}

struct ValueReader {
    value: AssignedValue,
    quoting: Quoting,
    /// Unquoted whitespace, which is part of the value only if more text follows.
    spaces: String,
}

impl ValueReader {
    /// Appends one line to the value.
    fn read_line(&mut self, line: &str) -> LineEnd {
        let mut letters = line.char_indices();
        while let Some((at, letter)) = letters.next() {
            match (self.quoting, letter) {
                (Quoting::Single, '\'') | (Quoting::Double, '"') => self.quoting = Quoting::Between,
                (Quoting::Single, _) => self.push(letter),
                (Quoting::Between, '\'') => self.quoting = Quoting::Single,
                (Quoting::Between, '"') => self.quoting = Quoting::Double,
                (Quoting::Between, ' ' | '\t') => {}
                (Quoting::Unquoted, ' ' | '\t') => self.spaces.push(letter),
                (Quoting::Between | Quoting::Unquoted, '#')
                    if line[..at].ends_with([' ', '\t']) =>
                {
                    break;
                }
                (_, '\\') => {
                    let Some((_, escaped)) = letters.next() else {
                        return LineEnd::Continued;
                    };
                    if self.quoting == Quoting::Double && !"\"\\`$".contains(escaped) {
                        self.push('\\');
                    }
                    self.push(escaped);
                }
                _ => {
                    let expansion = expansion(&line[at..]).map(str::to_owned);
                    self.value.expansions.extend(expansion);
                    self.push(letter);
                }
            }
        }
        LineEnd::Plain
    }

    fn push(&mut self, letter: char) {
        if self.quoting == Quoting::Between {
            self.quoting = Quoting::Unquoted;
        }
        self.value.text.push_str(&self.spaces);
        self.spaces.clear();
        self.value.text.push(letter);
    }
}

/// The first word of the variable reference or command substitution at the start of `text`, if there is one.
fn expansion(text: &str) -> Option<&str> {
    let is_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let opening = ["${", "$(", "$", "`"]
        .into_iter()
        .find(|opening| text.starts_with(opening))?;
    let inner = &text[opening.len()..];
    let rest = inner.trim_start_matches(is_name);
    if opening == "$" && rest.len() == inner.len() {
        return None;
    }
    let rest = rest.strip_prefix(['}', ')', '`']).unwrap_or(rest);
    Some(&text[..text.len() - rest.len()])
}

/// Splits a value into arguments, as `$OPTIONS` is split in `ExecStart=`: at whitespace that is neither quoted nor
/// escaped.
pub(super) fn split_arguments(text: &str) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut current: Option<String> = None;
    let mut open_quote = None;
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        if open_quote.is_none() && letter.is_ascii_whitespace() {
            arguments.extend(current.take());
            continue;
        }
        let argument = current.get_or_insert_default();
        match (open_quote, letter) {
            (_, '\\') => argument.extend(letters.next()),
            (None, '"' | '\'') => open_quote = Some(letter),
            (Some(quote), _) if letter == quote => open_quote = None,
            _ => argument.push(letter),
        }
    }
    arguments.extend(current);
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Option<AssignedValue> {
        let mut lines = text.split('\n');
        read_value(lines.next().unwrap(), || lines.next())
    }

    #[test]
    fn quotes_escapes_and_continuation_lines_are_removed() {
        for (written, expected) in [
            ("", ""),
            ("  a  b \t\nnext", "a  b"),
            ("a \"b\" 'c'", "a \"b\" 'c'"),
            ("a \\\n b\\ ", "a  b "),
            ("a\\\\\nnext", "a\\"),
            ("a\\", "a"),
            ("'a \\\n# \"b\" ' ", "a \\\n# \"b\" "),
            ("\"a \\\nb\n\\\"c\\\" \\$d \\e\"", "a b\n\"c\" $d \\e"),
            ("\"a\" 'b'c", "abc"),
            ("\"a # b\" # it's a comment \\\nnext", "a # b"),
            ("a#b # comment", "a#b"),
        ] {
            assert_eq!(value(written).unwrap().text, expected, "{written}");
        }
        assert_eq!(value("\"a\nb"), None);
        assert_eq!(value("'a"), None);
    }

    #[test]
    fn expansions_are_found_where_a_shell_would_expand_them() {
        for (written, expected) in [
            ("\"-l $LISTEN,${MORE}:1\"", &["$LISTEN", "${MORE}"][..]),
            ("$(nproc)", &["$(nproc)"]),
            ("'$A' \"\\$B -D $\" # $C", &[]),
        ] {
            assert_eq!(value(written).unwrap().expansions, expected, "{written}");
        }
        assert_eq!(value("`nproc`").unwrap().expansions[0], "`nproc`");
    }

    #[test]
    fn arguments_are_split_at_unquoted_whitespace() {
        let arguments = split_arguments(" -e '/a b'\n-o\tc=\"d e\",f g\\ h '' ");
        assert_eq!(arguments, ["-e", "/a b", "-o", "c=d e,f", "g h", ""]);
    }
}
