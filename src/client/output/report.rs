//! Reports of a server as text for the terminal, and as JSON. [`crate::report`] defines the lists.

use std::io;

use serde_json::{Value, json};

use super::wrap::{terminal_width, wrap_at};
use crate::client::CommandOutput;
use crate::client::connection::server_clock::unix_now;
use crate::client::key::with_bytes;
use crate::protocol::client::archive::decoded;
use crate::report::figures::{FigureKind, Report, ReportRow, SUBTOTAL};
use crate::report::{List, Table};
use crate::util::key_text::key_word;

/// Minimum width reserved for a key column. A longer key wraps onto the next line.
const KEY_WIDTH: usize = 20;

/// Renders a list both as text and as a JSON array of objects. Each object includes its row ID if the list defines a
/// name for it.
pub(crate) fn list_output(list: &List, report: &Report, rows: &[ReportRow<'_>]) -> CommandOutput {
    let objects = rows.iter().map(|row| {
        let mut object = row_object(row);
        if !list.row.is_empty() {
            object[list.row] = number_or_text(row.id);
        }
        object
    });
    (list_text(list, report, rows), objects.collect())
}

/// Appends the subtotal of a report by key prefix, if there is one. The text shows only the field named `share`.
pub(crate) fn with_subtotal(
    (mut text, mut json): CommandOutput,
    report: &Report,
    share: &str,
) -> CommandOutput {
    if let Some(row) = report.subtotal() {
        let field = |name: &str| FigureKind::of(name).text(row.get(name)?, 0);
        let prefix = row.prefix_text(key_word);
        let share = field(share).unwrap_or_default();
        text += &format!("\nSubtotal of the prefix `{prefix}`: {share}\n");
        json[SUBTOTAL] = row_object(&row);
    }
    (text, json)
}

/// Renders a list as its summary line followed by its table.
pub(crate) fn list_text(list: &List, report: &Report, rows: &[ReportRow<'_>]) -> String {
    let summary = (list.summary)(report, rows.len());
    match (summary.is_empty(), rows.is_empty()) {
        (true, true) => format!("{}\n", list.empty),
        (false, true) => format!("{summary}\n{}\n", list.empty),
        (true, false) => table(list, rows),
        (false, false) => format!("{summary}\n\n{}", table(list, rows)),
    }
}

/// Renders rows as a table with a header line.
pub(crate) fn table(list: &List, rows: &[ReportRow<'_>]) -> String {
    table_beginning_with(&[], list, rows)
}

/// Like [`table`], but moves the columns of the `leading` fields to the left, where a narrow terminal still shows them.
pub(crate) fn table_beginning_with(
    leading: &[&str],
    list: &List,
    rows: &[ReportRow<'_>],
) -> String {
    let table = list.table(
        rows,
        i64::try_from(unix_now()).unwrap_or(i64::MAX),
        key_word,
    );
    text(&table, leading, terminal_width(io::stdout()))
}

/// Lays out a table. Keys go last because they can be long. If the other columns do not fit, the rightmost are dropped.
fn text(table: &Table, leading: &[&str], width_max: usize) -> String {
    let is_key = |kind| matches!(kind, FigureKind::Key | FigureKind::Prefix);
    let (keys, mut others): (Vec<_>, Vec<_>) =
        (0..table.columns.len()).partition(|column| is_key(table.columns[*column].kind));
    others.sort_by_key(|column| {
        let figure = table.columns[*column].definition.figure;
        let position = leading.iter().position(|it| *it == figure);
        position.unwrap_or(leading.len())
    });
    let mut left = width_max
        .saturating_add(2)
        .saturating_sub(KEY_WIDTH * keys.len());
    let mut columns = [&others[..], &keys].concat();
    let titles = columns
        .iter()
        .map(|column| table.columns[*column].definition.title.to_uppercase());
    let mut lines = vec![titles.collect::<Vec<String>>()];
    lines.extend(table.rows.iter().map(|row| {
        let cells = columns
            .iter()
            .map(|column| row.cells[*column].text().to_owned());
        cells.collect()
    }));
    let shown = (0..others.len()).take_while(|column| {
        let width = 2 + column_width(&lines, *column);
        let fits = width <= left;
        left = left.saturating_sub(width);
        fits
    });
    let hidden = shown.count()..others.len();
    let hidden_titles = lines[0][hidden.clone()].join(", ");
    columns.drain(hidden.clone());
    for line in &mut lines {
        line.drain(hidden.clone());
    }
    let is_right: Vec<bool> = columns
        .iter()
        .map(|column| table.columns[*column].is_number)
        .collect();
    let mut text = align(&lines, &is_right);
    if !hidden.is_empty() {
        let hint = format!("A wider terminal also shows {hidden_titles}.\n");
        text += &wrap_at(&hint, width_max);
    }
    text
}

/// Builds the help text for a list: its description, a table explaining its columns, and then `more`.
pub(crate) fn help(list: &List, more: &str) -> String {
    let about = match list.about {
        "" => String::new(),
        about => format!("{about}\n\n"),
    };
    let names = [["Column", "JSON", "Meaning"].map(str::to_owned).to_vec()];
    let columns = list.columns.iter().map(|column| {
        vec![
            column.title.to_uppercase(),
            column.figure.to_owned(),
            column.about.to_owned(),
        ]
    });
    let columns: Vec<_> = names.into_iter().chain(columns).collect();
    format!("{about}{}\n{more}", align(&columns, &[]))
}

/// All statistics as JSON.
pub(crate) fn object(report: &Report) -> Value {
    let lines = report.0.iter();
    let object = lines.map(|(name, value)| (name.clone(), number_or_text(value)));
    Value::Object(object.collect())
}

/// Converts all fields of a row to a JSON object.
pub(crate) fn row_object(row: &ReportRow<'_>) -> Value {
    let mut object = json!({});
    for &(name, value) in &row.figures {
        let decoded = || decoded(value.as_bytes()).unwrap_or_default();
        object[name] = match name {
            "key" => {
                object = with_bytes("key", &decoded(), object);
                continue;
            }
            "prefix" | "delimiter" => json!(String::from_utf8_lossy(&decoded())),
            // Always a string, even if the name consists of digits.
            "user" => json!(value),
            _ => match value.parse::<f64>() {
                Ok(number) if value.contains('.') => json!(number),
                _ => number_or_text(value),
            },
        };
    }
    object
}

/// Converts an integer to a JSON number. Anything else remains a string, because versions and decimals would lose
/// digits.
pub(crate) fn number_or_text(value: &str) -> Value {
    let positive = value.parse::<u64>().map(|number| json!(number));
    let number = positive.or_else(|_| value.parse::<i64>().map(|number| json!(number)));
    number.unwrap_or_else(|_| json!(value))
}

fn column_width(lines: &[Vec<String>], column: usize) -> usize {
    let widths = lines.iter().map(|line| line[column].chars().count());
    widths.max().unwrap_or(0)
}

/// Aligns rows of cells into columns. `is_right` marks the right-aligned columns; those beyond its length are
/// left-aligned.
pub(crate) fn align(lines: &[Vec<String>], is_right: &[bool]) -> String {
    let columns = 0..lines.first().map_or(0, Vec::len);
    let widths: Vec<usize> = columns.map(|column| column_width(lines, column)).collect();
    let mut text = String::new();
    for line in lines {
        let cells = line
            .iter()
            .zip(&widths)
            .zip(is_right.iter().chain(std::iter::repeat(&false)))
            .map(|((cell, &width), is_right)| match is_right {
                true => format!("{cell:>width$}"),
                false => format!("{cell:width$}"),
            });
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::lists;

    fn report(lines: &[(&str, &str)]) -> Report {
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        Report(lines.iter().map(pair).collect())
    }

    #[test]
    fn tables_have_keys_last_and_only_columns_with_values() {
        let report = report(&[
            ("key:1:key", "a%20b"),
            ("key:1:share_percent", "9.5"),
            ("key:2:key", "%c3%a9"),
            ("key:2:requests_per_s", "1234.5"),
        ]);
        let expected = "REQUESTS/S  SHARE  KEY\n\
                        \x20        -  9.5 %  base64:YSBi\n\
                        \x20    1,234      -  \u{e9}\n";
        let table = lists::HOT_KEYS.table(&report.rows("key"), 0, key_word);
        assert_eq!(text(&table, &[], usize::MAX), expected);
    }

    #[test]
    fn a_narrow_terminal_shows_the_first_columns() {
        let report = report(&[
            ("1:addr", "127.0.0.1:5"),
            ("1:user", "-"),
            ("1:requests", "7"),
            ("1:idle_s", "70"),
        ]);
        let table = lists::CLIENTS.table(&report.rows(""), 0, key_word);
        let expected = "ID  ADDRESS      USER\n\
                        \x201  127.0.0.1:5  -\n\
                        A wider terminal also shows REQUESTS, IDLE.\n";
        for width in 21..31 {
            // The hint below the table may wrap, so compare words instead of lines.
            let text = text(&table, &[], width);
            assert!(
                text.split_whitespace().eq(expected.split_whitespace()),
                "{width}: {text}"
            );
        }
        assert!(text(&table, &[], 31).contains("REQUESTS\n"));
        assert!(text(&table, &[], 39).contains("    IDLE\n"));
    }

    #[test]
    fn rows_are_objects_with_numbers_and_texts() {
        let report = report(&[
            ("7:time", "90"),
            ("7:key", ""),
            ("7:user", "17"),
            ("7:share_percent", "9.5"),
        ]);
        let expected =
            json!([{ "number": 7, "time": 90, "key": "", "user": "17", "share_percent": 9.5 }]);
        let (_, json) = list_output(&lists::SLOW_LOG, &report, &report.rows(""));
        assert_eq!(json, expected);
    }

    #[test]
    fn the_help_explains_each_column() {
        let help = help(&lists::SLOW_LOG, "Example:");
        assert!(help.starts_with("Each entry is a request batch"), "{help}");
        assert!(
            help.contains("\nADDRESS   addr           host and port of the client\n"),
            "{help}"
        );
    }
}
