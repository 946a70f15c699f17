//! Transcripts: protocol conversations as text files.
//!
//! ```text
//! # comment; the first one is the title
//! flags -m 64 -C          flags of the server, before the first step
//! oracle 1.6.45           first version of memcached that replies the same; `never`: none
//! alone                   do not run as one pipeline
//! whole                   do not split blocks: the replies depend on what is read together
//! > text                  send the text and CRLF; `>~` sends no CRLF
//! < text                  expect the text and CRLF; `<~` expects no CRLF
//! <... text               skip lines up to this one
//! +50s                    move the clock; ends the run if the clock cannot be moved
//! closed                  expect that the server closes the connection
//! on larder               the next steps are for larderd only; also `on memcached`, `on all`
//! from 1.6.45             older versions of memcached skip the next steps; `from any` ends this
//! ```
//!
//! A capital letter before `>`, `<` or `closed` selects a connection; the default is `A`.
//!
//! In texts, `\r \n \t \0 \\ \{ \xNN` are bytes and `{250*ab}` is a repetition. Placeholders in expected
//! texts: `{*}` matches bytes up to a space or line end, `{...}` up to the line end, `{#}` a decimal
//! number, and `{name}` a number that must be the same each time. Texts to send can use `{name}`,
//! `{name+1}` and `{name-1}`. A text with a placeholder is matched against one line.

use std::collections::BTreeMap;
use std::path::Path;

use super::client::show;
use super::server::{Version, parse_version};

pub(crate) struct Transcript {
    pub(crate) name: String,
    pub(crate) flags: Vec<String>,
    /// First version of memcached that replies the same.
    pub(crate) oracle: Option<Version>,
    /// Do not run as one pipeline.
    pub(crate) alone: bool,
    /// Do not split blocks.
    pub(crate) whole: bool,
    pub(crate) steps: Vec<Step>,
}

#[derive(Clone, Debug)]
pub(crate) struct Step {
    pub(crate) line: usize,
    pub(crate) side: Side,
    /// First version of memcached that runs this step.
    pub(crate) since: Version,
    pub(crate) connection: char,
    pub(crate) action: Action,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Side {
    All,
    Larder,
    Memcached,
}

#[derive(Clone, Debug)]
pub(crate) enum Action {
    Send(Text),
    Expect(Text),
    /// Skip lines up to this one.
    SkipTo(Text),
    /// Move the clock by this many seconds.
    Move(i64),
    /// Expect the end of the connection.
    Closed,
}

/// A text with placeholders.
pub(crate) type Text = Vec<Piece>;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Piece {
    Bytes(Vec<u8>),
    /// Bytes up to a space or line end.
    Word,
    /// Bytes up to the line end.
    Rest,
    Number,
    /// A named number and an offset.
    Named(String, i64),
}

/// The other end of a transcript.
pub(crate) trait Wire {
    /// Sends bytes. Opens the connection if it is new.
    fn send(&mut self, connection: char, bytes: &[u8]);
    /// The next `count` bytes, or fewer at the end of the connection.
    fn take(&mut self, connection: char, count: usize) -> Vec<u8>;
    /// The next line with its line end.
    fn take_line(&mut self, connection: char) -> Vec<u8>;
    /// True if the server closes the connection without sending more.
    fn closed(&mut self, connection: char) -> bool;
    /// Moves the clock. Returns false if that is not possible.
    fn advance(&mut self, seconds: i64) -> bool;
}

impl Transcript {
    pub(crate) fn all() -> Vec<Self> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transcripts");
        let mut files: Vec<_> = std::fs::read_dir(&folder)
            .expect("the transcripts")
            .map(|entry| entry.expect("a readable folder").path())
            .filter(|path| path.extension().is_some_and(|ending| ending == "txt"))
            .collect();
        files.sort();
        assert!(!files.is_empty(), "{} is empty", folder.display());
        files.iter().map(|file| Self::read(file)).collect()
    }

    fn read(file: &Path) -> Self {
        let name = file.file_stem().expect("a name").to_string_lossy();
        let text = std::fs::read_to_string(file).expect("a transcript");
        Self::parse(&name, &text)
    }

    pub(crate) fn parse(name: &str, text: &str) -> Self {
        let mut transcript = Self {
            name: name.to_owned(),
            flags: Vec::new(),
            oracle: Some((0, 0, 0)),
            alone: false,
            whole: false,
            steps: Vec::new(),
        };
        let mut side = Side::All;
        let mut since = (0, 0, 0);
        for (index, line) in text.lines().enumerate() {
            let line_number = index + 1;
            let at = format!("{name}:{line_number}");
            let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
            match word {
                _ if line.trim().is_empty() || line.starts_with('#') => continue,
                "flags" => transcript.flags = rest.split(' ').map(str::to_owned).collect(),
                "oracle" => transcript.oracle = version(rest),
                "alone" => transcript.alone = true,
                "whole" => transcript.whole = true,
                "on" => {
                    side = match rest {
                        "all" => Side::All,
                        "larder" => Side::Larder,
                        "memcached" => Side::Memcached,
                        _ => panic!("{at}: unknown server {rest:?}"),
                    };
                }
                "from" if rest == "any" => since = (0, 0, 0),
                "from" => since = version(rest).expect("a version"),
                _ => {
                    let (connection, action) = action(line, &at);
                    transcript.steps.push(Step {
                        line: line_number,
                        side,
                        since,
                        connection,
                        action,
                    });
                }
            }
        }
        transcript
    }

    /// The same transcript with all requests before all replies. `None` if it has several connections,
    /// moves the clock, or sends a value of a reply.
    pub(crate) fn as_one_pipeline(&self) -> Option<Self> {
        let of_larder = |step: &&Step| step.side != Side::Memcached;
        let steps: Vec<Step> = self.steps.iter().filter(of_larder).cloned().collect();
        let fits = steps.iter().enumerate().all(|(index, step)| {
            step.connection == 'A'
                && match &step.action {
                    Action::Send(text) => !has_placeholders(text),
                    Action::Expect(_) | Action::SkipTo(_) => true,
                    Action::Move(_) => false,
                    Action::Closed => index + 1 == steps.len(),
                }
        });
        if self.alone || !fits {
            return None;
        }
        let is_send = |step: &Step| matches!(step.action, Action::Send(_));
        let (mut ordered, answers): (Vec<_>, Vec<_>) = steps.into_iter().partition(is_send);
        ordered.extend(answers);
        Some(Self {
            name: self.name.clone(),
            flags: self.flags.clone(),
            oracle: None,
            alone: true,
            whole: self.whole,
            steps: ordered,
        })
    }

    /// Size of the largest block that is sent at once, in bytes.
    pub(crate) fn block_size_max(&self) -> usize {
        let mut largest = 0;
        let mut size = 0;
        for step in &self.steps {
            match &step.action {
                Action::Send(text) => {
                    size += text.iter().map(piece_size).sum::<usize>();
                    largest = largest.max(size);
                }
                _ => size = 0,
            }
        }
        largest
    }

    /// Runs the transcript with larderd. Fails with the first difference and its line.
    pub(crate) fn with_larder(&self, wire: &mut dyn Wire) -> Result<(), String> {
        self.run(wire, |step| step.side != Side::Memcached)
    }

    /// Runs the transcript with memcached. Fails with the first difference and its line.
    pub(crate) fn with_memcached(
        &self,
        version: Version,
        wire: &mut dyn Wire,
    ) -> Result<(), String> {
        self.run(wire, |step| {
            step.side != Side::Larder && step.since <= version
        })
    }

    fn run(&self, wire: &mut dyn Wire, applies: impl Fn(&Step) -> bool) -> Result<(), String> {
        let mut names = BTreeMap::new();
        let mut block: Vec<u8> = Vec::new();
        let mut block_connection = 'A';
        for step in self.steps.iter().filter(|step| applies(step)) {
            let sends = matches!(step.action, Action::Send(_));
            if !block.is_empty() && (!sends || step.connection != block_connection) {
                wire.send(block_connection, &std::mem::take(&mut block));
            }
            let result = match &step.action {
                Action::Send(text) => {
                    block_connection = step.connection;
                    fill(text, &names).map(|bytes| block.extend(bytes))
                }
                Action::Expect(text) => expect(text, step.connection, wire, &mut names),
                Action::SkipTo(text) => skip_to(text, step.connection, wire, &mut names),
                Action::Move(seconds) => {
                    if !wire.advance(*seconds) {
                        return Ok(());
                    }
                    Ok(())
                }
                Action::Closed => {
                    if wire.closed(step.connection) {
                        Ok(())
                    } else {
                        Err("the connection is not closed".to_owned())
                    }
                }
            };
            result.map_err(|what| format!("{}:{}: {what}", self.name, step.line))?;
        }
        if !block.is_empty() {
            wire.send(block_connection, &block);
        }
        Ok(())
    }
}

fn expect(
    text: &Text,
    connection: char,
    wire: &mut dyn Wire,
    names: &mut BTreeMap<String, u64>,
) -> Result<(), String> {
    if !has_placeholders(text) {
        let wanted = fill(text, names)?;
        let got = wire.take(connection, wanted.len());
        return if got == wanted {
            Ok(())
        } else {
            Err(differ(&show(&wanted), &show(&got)))
        };
    }
    let got = wire.take_line(connection);
    if matches(text, &got, names) {
        Ok(())
    } else {
        let wanted = format!("{} with {names:?}", describe(text));
        Err(differ(&wanted, &show(&got)))
    }
}

fn skip_to(
    text: &Text,
    connection: char,
    wire: &mut dyn Wire,
    names: &mut BTreeMap<String, u64>,
) -> Result<(), String> {
    let mut last = Vec::new();
    loop {
        let got = wire.take_line(connection);
        if matches(text, &got, names) {
            return Ok(());
        }
        if got.last() != Some(&b'\n') {
            return Err(differ(&describe(text), &show(&last)));
        }
        last = got;
    }
}

fn describe(text: &Text) -> String {
    let piece = |piece: &Piece| match piece {
        Piece::Bytes(bytes) => show(bytes),
        Piece::Word => "{*}".to_owned(),
        Piece::Rest => "{...}".to_owned(),
        Piece::Number => "{#}".to_owned(),
        Piece::Named(name, offset) => format!("{{{name}{offset:+}}}"),
    };
    text.iter().map(piece).collect()
}

fn differ(wanted: &str, got: &str) -> String {
    format!("\n  expected {wanted}\n       got {got}")
}

fn version(text: &str) -> Option<Version> {
    (text != "never").then(|| parse_version(text))
}

fn action(line: &str, at: &str) -> (char, Action) {
    if let Some(seconds) = line
        .strip_prefix('+')
        .and_then(|rest| rest.strip_suffix('s'))
    {
        return ('A', Action::Move(seconds.parse().expect("seconds")));
    }
    let first = line.chars().next().unwrap_or(' ');
    let (connection, rest) = if first.is_ascii_uppercase() {
        (first, line[1..].trim_start())
    } else {
        ('A', line)
    };
    let (word, body) = rest.split_once(' ').unwrap_or((rest, ""));
    let ended = || {
        let mut pieces = text(body, at);
        append(&mut pieces, b"\r\n");
        pieces
    };
    let action = match word {
        ">" => Action::Send(ended()),
        ">~" => Action::Send(text(body, at)),
        "<" => Action::Expect(ended()),
        "<~" => Action::Expect(text(body, at)),
        "<..." => Action::SkipTo(ended()),
        "closed" => Action::Closed,
        _ => panic!("{at}: unknown step {line:?}"),
    };
    (connection, action)
}

/// Parses escapes and placeholders.
fn text(source: &str, at: &str) -> Text {
    let mut pieces = Vec::new();
    let mut rest = source.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        rest = match byte {
            b'\\' => {
                let (byte, after) = escape(after, at);
                append(&mut pieces, &[byte]);
                after
            }
            b'{' => {
                let end = after.iter().position(|&byte| byte == b'}');
                let end = end.unwrap_or_else(|| panic!("{at}: a brace is not closed"));
                placeholder(&mut pieces, &after[..end], at);
                &after[end + 1..]
            }
            _ => {
                append(&mut pieces, &[byte]);
                after
            }
        };
    }
    pieces
}

fn escape<'a>(rest: &'a [u8], at: &str) -> (u8, &'a [u8]) {
    let (&byte, after) = rest.split_first().unwrap_or_else(|| panic!("{at}: \\"));
    match byte {
        b'r' => (b'\r', after),
        b'n' => (b'\n', after),
        b't' => (b'\t', after),
        b'0' => (0, after),
        b'x' => {
            let digits = std::str::from_utf8(&after[..2]).expect("hexadecimal");
            let byte = u8::from_str_radix(digits, 16).expect("hexadecimal");
            (byte, &after[2..])
        }
        b'\\' | b'{' => (byte, after),
        _ => panic!("{at}: unknown escape"),
    }
}

fn placeholder(pieces: &mut Text, inside: &[u8], at: &str) {
    let word = std::str::from_utf8(inside).expect("ASCII");
    match word {
        "*" => pieces.push(Piece::Word),
        "..." => pieces.push(Piece::Rest),
        "#" => pieces.push(Piece::Number),
        _ => {
            if let Some((count, what)) = word.split_once('*') {
                let count: usize = count.parse().unwrap_or_else(|_| panic!("{at}: {word}"));
                for piece in text(what, at) {
                    match piece {
                        Piece::Bytes(bytes) => append(pieces, &bytes.repeat(count)),
                        _ => panic!("{at}: a placeholder in a repetition"),
                    }
                }
            } else {
                let split = word.find(['+', '-']).unwrap_or(word.len());
                let (name, offset) = word.split_at(split);
                let offset = offset.trim_start_matches('+').parse().unwrap_or(0);
                pieces.push(Piece::Named(name.to_owned(), offset));
            }
        }
    }
}

fn append(pieces: &mut Text, bytes: &[u8]) {
    if let Some(Piece::Bytes(last)) = pieces.last_mut() {
        last.extend_from_slice(bytes);
    } else {
        pieces.push(Piece::Bytes(bytes.to_vec()));
    }
}

fn has_placeholders(text: &Text) -> bool {
    text.iter().any(|piece| !matches!(piece, Piece::Bytes(_)))
}

fn piece_size(piece: &Piece) -> usize {
    match piece {
        Piece::Bytes(bytes) => bytes.len(),
        _ => 1,
    }
}

fn fill(text: &Text, names: &BTreeMap<String, u64>) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    for piece in text {
        match piece {
            Piece::Bytes(more) => bytes.extend_from_slice(more),
            Piece::Named(name, offset) => {
                let value = names.get(name).ok_or(format!("{name} has no value yet"))?;
                let value = value.wrapping_add_signed(*offset);
                bytes.extend_from_slice(value.to_string().as_bytes());
            }
            placeholder => return Err(format!("{placeholder:?} cannot be sent")),
        }
    }
    Ok(bytes)
}

/// Matches all of `got`. New names get their value here.
fn matches(text: &[Piece], got: &[u8], names: &mut BTreeMap<String, u64>) -> bool {
    let Some((piece, more)) = text.split_first() else {
        return got.is_empty();
    };
    match piece {
        Piece::Bytes(bytes) => got
            .strip_prefix(bytes.as_slice())
            .is_some_and(|rest| matches(more, rest, names)),
        Piece::Word | Piece::Rest => {
            let ends = |byte: &u8| {
                matches!(byte, b'\r' | b'\n') || (*piece == Piece::Word && *byte == b' ')
            };
            let size = got.iter().position(ends).unwrap_or(got.len());
            // Shortest match first, because the next piece may also occur inside of the placeholder.
            (0..=size).any(|size| matches(more, &got[size..], names))
        }
        Piece::Number | Piece::Named(..) => {
            let size = got.iter().take_while(|byte| byte.is_ascii_digit()).count();
            let digits = std::str::from_utf8(&got[..size]).expect("digits");
            let Ok(value) = digits.parse::<u64>() else {
                return false;
            };
            if let Piece::Named(name, offset) = piece {
                let value = value.wrapping_add_signed(-offset);
                if *names.entry(name.clone()).or_insert(value) != value {
                    return false;
                }
            }
            matches(more, &got[size..], names)
        }
    }
}

#[test]
fn texts_have_escapes_repetitions_and_placeholders() {
    let mut names = BTreeMap::new();
    let wanted = text("VALUE {3*ab} \\x00{#} {cas} {*}", "here");
    assert!(matches(&wanted, b"VALUE ababab \x0012 77 x", &mut names));
    assert_eq!(names["cas"], 77);
    assert!(!matches(&wanted, b"VALUE ababab \x0012 78 x", &mut names));
    let sent = fill(&text("cas {cas-1} \\{", "here"), &names);
    assert_eq!(sent.expect("bytes"), b"cas 76 {");
}
