//! Collects stats as names with typed values, which `stats` and the admin API each format in their own way.
//!
//! A report adds its fields to a [`StatsWriter`]. In a list, each field belongs to a row: `items:5:number` is the field
//! `number` in row 5 of the list `items`.

use std::fmt::{self, Write};

use crate::diagnosis::metrics::table::{Field, Value};
use crate::protocol::ReplyFormat;
use crate::protocol::key::push_uri;
use crate::protocol::text::reply;
use crate::report::figures::Report;
use crate::stats::Counter;

/// The value of a statistic. `Display` is its form in `stats`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum StatValue<'a> {
    Count(u64),
    Signed(i64),
    /// A number with one decimal.
    Tenths(u64),
    /// Microseconds, shown as seconds.
    Micros(u64),
    Text(&'a str),
    /// A key, which may contain arbitrary bytes. It is escaped as in `lru_crawler metadump`.
    Key(&'a [u8]),
}

impl StatValue<'_> {
    /// Rounds a positive number to a tenth.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "positive, and small enough"
    )]
    pub(crate) fn tenths(number: f64) -> Self {
        Self::Tenths((number * 10.0).round() as u64)
    }

    /// Appends the form that `Display` gives. Reports have thousands of counts, for which `write!` is too slow.
    fn push_to(self, out: &mut String) {
        match self {
            Self::Count(number) => out.push_str(itoa::Buffer::new().format(number)),
            Self::Text(text) => out.push_str(text),
            // Writing to a string cannot fail.
            other => _ = write!(out, "{other}"),
        }
    }
}

impl fmt::Display for StatValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Count(number) => write!(f, "{number}"),
            Self::Signed(number) => write!(f, "{number}"),
            Self::Tenths(tenths) => write!(f, "{}.{}", tenths / 10, tenths % 10),
            Self::Micros(us) => write!(f, "{}.{:06}", us / 1_000_000, us % 1_000_000),
            Self::Text(text) => f.write_str(text),
            Self::Key(key) => {
                let mut text = Vec::with_capacity(key.len());
                push_uri(&mut text, key);
                f.write_str(&String::from_utf8_lossy(&text))
            }
        }
    }
}

impl<'a> From<&'a str> for StatValue<'a> {
    fn from(text: &'a str) -> Self {
        Self::Text(text)
    }
}

impl From<i64> for StatValue<'_> {
    fn from(number: i64) -> Self {
        Self::Signed(number)
    }
}

impl From<&Counter> for StatValue<'_> {
    fn from(counter: &Counter) -> Self {
        Self::Count(counter.get())
    }
}

impl From<usize> for StatValue<'_> {
    fn from(number: usize) -> Self {
        Self::Count(number as u64)
    }
}

macro_rules! from_unsigned {
    ($($number:ty)*) => { $(
        impl From<$number> for StatValue<'_> {
            fn from(number: $number) -> Self {
                Self::Count(number.into())
            }
        }

        impl From<&$number> for StatValue<'_> {
            fn from(number: &$number) -> Self {
                (*number).into()
            }
        }
    )* };
}

from_unsigned! { bool u8 u16 u32 u64 }

/// A row of a list.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct StatsRow<'a> {
    /// Name of the list. Empty if the report has only one.
    pub(crate) list: &'a str,
    pub(crate) id: StatValue<'a>,
}

/// Receives the fields of a report.
pub(crate) struct StatsWriter<'o> {
    row: Option<StatsRow<'static>>,
    receive: &'o mut dyn FnMut(Option<StatsRow<'_>>, &str, StatValue<'_>),
}

impl<'o> StatsWriter<'o> {
    pub(crate) fn new(
        receive: &'o mut dyn FnMut(Option<StatsRow<'_>>, &str, StatValue<'_>),
    ) -> Self {
        Self { row: None, receive }
    }

    pub(crate) fn add<'v>(&mut self, name: &str, value: impl Into<StatValue<'v>>) {
        (self.receive)(self.row, name, value.into());
    }

    /// Adds all fields of a table.
    pub(crate) fn table(&mut self, table: &impl Field) {
        table.write("", &mut |path, value| self.add_path(path, value));
    }

    /// Adds a field whose path has the form `[[LIST:]ID:]NAME`.
    fn add_path(&mut self, path: &str, value: Value<'_>) {
        let value = match value {
            Value::Count(number) => StatValue::Count(number),
            Value::Signed(number) => StatValue::Signed(number),
            Value::Decimal(number) => StatValue::tenths(number),
            Value::Text(text) => StatValue::Text(text),
            Value::Key(key) => StatValue::Key(key),
        };
        let Some((row, name)) = path.rsplit_once(':') else {
            return self.add(path, value);
        };
        let (list, id) = row.split_once(':').unwrap_or(("", row));
        let id = id.parse().map_or(StatValue::Text(id), StatValue::Count);
        (self.receive)(Some(StatsRow { list, id }), name, value);
    }

    /// Returns a writer for the fields of one row.
    pub(crate) fn row(
        &mut self,
        list: &'static str,
        id: impl Into<StatValue<'static>>,
    ) -> StatsWriter<'_> {
        let row = Some(StatsRow {
            list,
            id: id.into(),
        });
        StatsWriter {
            row,
            receive: &mut *self.receive,
        }
    }
}

/// Adds fields of a struct under their own names.
macro_rules! add_fields {
    ($out:expr, $source:expr; $($name:ident)*) => {
        $($out.add(stringify!($name), &$source.$name);)*
    };
}

pub(super) use add_fields;

/// `yes` or `no`.
pub(crate) const fn yes_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

/// Calls `receive` with the name and the value of each line.
fn lines(write: impl FnOnce(&mut StatsWriter<'_>), mut receive: impl FnMut(&str, &str)) {
    let mut line = String::new();
    let mut value = String::new();
    write(&mut StatsWriter::new(&mut |row, name, stat| {
        line.clear();
        value.clear();
        if let Some(StatsRow { list, id }) = row {
            if !list.is_empty() {
                line.push_str(list);
                line.push(':');
            }
            id.push_to(&mut line);
            if list.is_empty() || !name.is_empty() {
                line.push(':');
            }
        }
        line.push_str(name);
        stat.push_to(&mut value);
        receive(&line, &value);
    }));
}

/// Collects the fields as a client would see them, for the admin page and the health checks.
pub(crate) fn report(write: impl FnOnce(&mut StatsWriter<'_>)) -> Report {
    let mut report = Report::default();
    lines(write, |name, value| {
        report.0.push((name.to_owned(), value.to_owned()))
    });
    report
}

impl ReplyFormat {
    /// Writes stats without the terminating `END`.
    pub(in crate::session) fn fields(
        self,
        out: &mut Vec<u8>,
        write: impl FnOnce(&mut StatsWriter<'_>),
    ) {
        lines(write, |name, value| self.stat(out, name, value.as_bytes()));
    }

    /// Writes stats followed by the terminating `END`.
    pub(in crate::session) fn list(
        self,
        out: &mut Vec<u8>,
        write: impl FnOnce(&mut StatsWriter<'_>),
    ) {
        self.fields(out, write);
        self.done(out, reply::END);
    }
}
