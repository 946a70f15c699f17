//! Renders the lists of `src/report` as HTML.
//!
//! **Invariant:** keys, user names and addresses are controlled by clients, and must only be written through
//! [`Escaped`].

use std::fmt::{self, Display, Formatter, Write};

use crate::report::figures::{FigureKind, Report, ReportRow};
use crate::report::{Cell, List, Table, TableColumn};
use crate::util::key_text::key_label;

/// Text, escaped for HTML content and quoted attributes.
pub(super) struct Escaped<'t>(pub(super) &'t str);

impl Display for Escaped<'_> {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        for character in self.0.chars() {
            match character {
                '&' => out.write_str("&amp;")?,
                '<' => out.write_str("&lt;")?,
                '>' => out.write_str("&gt;")?,
                '"' => out.write_str("&quot;")?,
                '\'' => out.write_str("&#39;")?,
                // HTML parsers would normalize a literal carriage return to a line feed.
                '\r' => out.write_str("&#13;")?,
                _ => out.write_char(character)?,
            }
        }
        Ok(())
    }
}

/// Escapes text, and writes the unit `us` after a number with the micro sign, which terminal output avoids.
pub(super) fn with_micro_sign(text: &str) -> String {
    let html = Escaped(text).to_string();
    let mut pieces = html.split(" us");
    let mut out = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let is_unit = out.ends_with(|last: char| last.is_ascii_digit())
            && !piece.starts_with(char::is_alphanumeric);
        out.push_str(if is_unit { " &micro;s" } else { " us" });
        out.push_str(piece);
    }
    out
}

/// Converts one of larder's own messages to HTML, rendering text in backticks as code.
fn prose(text: &str) -> String {
    let parts = text.split('`').enumerate();
    let parts = parts.map(|(index, part)| match index % 2 {
        1 => format!("<code>{}</code>", Escaped(part)),
        _ => with_micro_sign(part),
    });
    parts.collect()
}

/// One section of the admin page: a heading and a table.
pub(super) struct Section {
    pub(super) list: &'static List,
    pub(super) note: String,
    /// The text to show when there are no rows.
    pub(super) empty: &'static str,
    /// SVG above the table.
    pub(super) drawing: String,
    /// The rows are clients, and each gets a button that closes its connection.
    pub(super) can_close: bool,
    /// The IDs of the rows whose fix gets a link to the form that changes the memory limit.
    pub(super) memory_rows: Vec<String>,
    pub(super) table: Table,
}

impl Section {
    pub(super) fn new(
        list: &'static List,
        report: &Report,
        rows: &[ReportRow<'_>],
        now_unix_s: i64,
    ) -> Self {
        Self {
            list,
            note: [&(list.summary)(report, rows.len()), list.about].join(" "),
            empty: list.empty,
            drawing: String::new(),
            can_close: false,
            memory_rows: Vec::new(),
            table: list.table(rows, now_unix_s, key_label),
        }
    }
}

impl Display for Section {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let id = self.list.id;
        let title = self.list.title;
        let note = prose(self.note.trim());
        write!(
            out,
            r#"<section id="{id}"><h2 id="{id}-title">{title}</h2><p class="note">{note}</p>{}"#,
            self.drawing
        )?;
        if self.table.rows.is_empty() {
            return write!(out, r#"<p class="empty">{}</p></section>"#, self.empty);
        }
        write!(
            out,
            r#"<div class="wide" role="region" aria-labelledby="{id}-title"><table data-table="{id}"><thead><tr>"#
        )?;
        for column in &self.table.columns {
            let class = class(column);
            let definition = column.definition;
            let about = definition.about.replace('`', "");
            let title = definition.title;
            let about = Escaped(&about);
            let figure = definition.figure;
            // The sort button is disabled until the script enables it.
            write!(
                out,
                r#"<th scope="col" class="{class}" data-figure="{figure}" title="{about}"><button type="button" disabled>{title}</button></th>"#
            )?;
        }
        if self.can_close {
            out.write_str("<th></th>")?;
        }
        out.write_str("</tr></thead><tbody>")?;
        for row in &self.table.rows {
            let cells = || self.table.columns.iter().zip(&row.cells);
            let states = cells()
                .filter(|(column, _)| matches!(column.definition.figure, "state" | "severity"));
            let state: String = states.map(|(_, cell)| cell.text()).collect();
            write!(out, r#"<tr data-state="{}">"#, Escaped(&state))?;
            for (index, (column, cell)) in cells().enumerate() {
                let [begin, end] = if index == 0 {
                    [r#"th scope="row""#, "th"]
                } else {
                    ["td", "td"]
                };
                write!(out, r#"<{begin} class="{}""#, class(column))?;
                write_content(out, column, cell)?;
                if column.definition.figure == "advice" && self.memory_rows.contains(&row.id) {
                    out.write_str(r##". <a href="#changes">Change the limit now</a>"##)?;
                }
                write!(out, "</{end}>")?;
            }
            if self.can_close {
                let id = &row.id;
                write!(
                    out,
                    r#"<td><button type="button" data-client="{id}" aria-label="Close client {id}" disabled>Close</button></td>"#
                )?;
            }
            out.write_str("</tr>")?;
        }
        out.write_str("</tbody></table></div></section>")
    }
}

const fn class(column: &TableColumn) -> &'static str {
    match column.kind {
        FigureKind::Key => "key",
        FigureKind::Address => "address",
        FigureKind::Percent => "bar",
        _ if column.is_number => "number",
        _ => "text",
    }
}

/// Returns the colour and the words for the state of a node, or of replication with that node.
fn node_state(state: &str) -> (&'static str, &str) {
    match state {
        "self" => ("good", "up (this node)"),
        "reachable" => ("good", "up"),
        "unreachable" => ("bad", "down"),
        "current" => ("good", "in sync"),
        "filling" => ("warn", "catching up"),
        "paused" => ("warn", state),
        "apart" => ("bad", "unreachable"),
        "other-settings" => ("bad", "settings differ"),
        _ => ("", state),
    }
}

/// Finishes a cell's opening tag and writes its content.
fn write_content(out: &mut Formatter<'_>, column: &TableColumn, cell: &Cell) -> fmt::Result {
    let words = Escaped(cell.text());
    if let Some(number) = cell.number {
        write!(out, r#" data-number="{number}""#)?;
    }
    if cell.text().starts_with(['`', '-'])
        && matches!(column.definition.figure, "advice" | "finding")
    {
        // The text starts with a key or an option, so the style sheet must not capitalize it.
        write!(out, " data-verbatim")?;
    }
    match (column.kind, cell.number) {
        _ if matches!(column.definition.figure, "advice" | "finding") => {
            write!(out, ">{}", prose(cell.text()))
        }
        _ if matches!(column.definition.figure, "state" | "copies") => {
            let (tone, state) = node_state(cell.text());
            write!(out, r#"><span class="{tone}">{}</span>"#, Escaped(state))
        }
        (FigureKind::Micros, _) => write!(out, ">{}", with_micro_sign(cell.text())),
        // The script turns a click on this link into a key lookup.
        (FigureKind::Key, _) if cell.text.is_some() => {
            write!(out, r##"><a class="look" href="#keys">{words}</a>"##)
        }
        (FigureKind::Link, _) if cell.text().starts_with("http") => {
            write!(out, r#"><a href="{words}">open</a>"#)
        }
        (FigureKind::Percent, Some(percent)) => {
            write!(
                out,
                r#"><svg aria-hidden="true"><rect width="{percent}%" height="100%"/></svg>{words}"#
            )
        }
        _ => write!(out, ">{words}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::lists;

    fn section(lines: &[(&str, &str)]) -> String {
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let report = Report(lines.iter().map(pair).collect());
        Section::new(&lists::HOT_KEYS, &report, &report.rows("key"), 0).to_string()
    }

    #[test]
    fn text_is_never_markup() {
        let html = section(&[
            ("key:1:key", "<img/src=x/onerror=alert(1)>\"'&"),
            ("key:1:share_percent", "25.0"),
        ]);
        assert!(!html.contains("<img"), "{html}");
        let shown = "&lt;img/src=x/onerror=alert(1)&gt;&quot;&#39;&amp;";
        assert!(html.contains(&format!(">{shown}</a>")), "{html}");
        assert!(html.contains("width=\"25%\""), "{html}");
    }

    #[test]
    fn text_in_backticks_is_code() {
        let html = prose("then `systemctl reload <larderd>`");
        assert_eq!(html, "then <code>systemctl reload &lt;larderd&gt;</code>");
    }

    #[test]
    fn only_the_unit_gets_a_micro_sign() {
        assert_eq!(
            with_micro_sign("<14 us, 2 users, tell us, 9 us"),
            "&lt;14 &micro;s, 2 users, tell us, 9 &micro;s"
        );
    }

    #[test]
    fn an_empty_table_is_replaced_by_its_text() {
        let html = section(&[("sampled_one_in", "100")]);
        assert!(
            html.contains("<p class=\"empty\">No hot keys.</p>"),
            "{html}"
        );
        assert!(!html.contains("<table"), "{html}");
    }
}
