//! The lists that the terminal and the admin page display. Each is defined once, in `lists.rs`.
//!
//! ```text
//! stats GROUP -> Report -> List::table -> Table -> src/client/output/report.rs   text, and the columns in the help
//!             (figures.rs)  (lists.rs)          -> src/admin/page/html.rs        a section of the admin page
//! ```
//!
//! `units.rs` formats sizes and durations, and `src/session/stats/generated_docs.rs` generates the field tables in
//! `docs/reference/statistics.md`. Start reading at `List`.
//!
//! To add a column, report its value in `src/session/stats`, and add a line to the list. The unit is derived from the
//! field's name.

pub mod figures;
pub(crate) mod lists;
pub(crate) mod units;

use figures::{FigureKind, Report, ReportRow};

use crate::util::key_text::KeyFormat;

/// Placeholder for a missing value.
const NONE: &str = "-";

/// The definition of a table. Columns are ordered by importance, because a narrow terminal shows only the first ones.
pub(crate) struct List {
    /// ID of its section on the page.
    pub(crate) id: &'static str,
    pub(crate) title: &'static str,
    /// What the rows are, and how they are measured.
    pub(crate) about: &'static str,
    /// The text to show when there are no rows.
    pub(crate) empty: &'static str,
    /// Builds the summary line above the table, from the report and the number of rows shown.
    pub(crate) summary: fn(&Report, usize) -> String,
    /// The field name under which the row ID appears; empty if the ID is not shown.
    pub(crate) row: &'static str,
    pub(crate) columns: &'static [Column],
}

pub(crate) struct Column {
    /// The field's name in `stats`, or the list's `row` name for the ID column.
    pub(crate) figure: &'static str,
    /// Empty for a field that appears only in JSON and `stats`, not in tables.
    pub(crate) title: &'static str,
    pub(crate) about: &'static str,
}

/// A list with its rows formatted for display.
pub(crate) struct Table {
    /// Omits columns that the server does not report.
    pub(crate) columns: Vec<TableColumn>,
    pub(crate) rows: Vec<TableRow>,
}

pub(crate) struct TableColumn {
    pub(crate) definition: &'static Column,
    pub(crate) kind: FigureKind,
    /// Aligned to the right.
    pub(crate) is_number: bool,
}

pub(crate) struct TableRow {
    pub(crate) id: String,
    pub(crate) cells: Vec<Cell>,
}

pub(crate) struct Cell {
    /// `None` is a missing value.
    pub(crate) text: Option<String>,
    /// The raw numeric value, for sorting.
    pub(crate) number: Option<f64>,
}

impl Cell {
    pub(crate) fn text(&self) -> &str {
        self.text.as_deref().unwrap_or(NONE)
    }
}

impl List {
    /// Formats the rows as a table. `now` is the current Unix time.
    pub(crate) fn table<'a>(&self, rows: &[ReportRow<'a>], now: i64, keys: KeyFormat) -> Table {
        let empty_rows = rows.iter().map(|row| TableRow {
            id: row.id.to_owned(),
            cells: Vec::new(),
        });
        let mut table = Table {
            columns: Vec::new(),
            rows: empty_rows.collect(),
        };
        for definition in self.columns.iter().filter(|it| !it.title.is_empty()) {
            let name = definition.figure;
            let kind = FigureKind::of(definition.figure);
            let is_id = name == self.row;
            let value = |row: &ReportRow<'a>| if is_id { Some(row.id) } else { row.get(name) };
            // Only some sources of the node list know the addresses of the dashboards.
            let is_absent =
                |row| value(row).is_none_or(|it| kind == FigureKind::Link && it.is_empty());
            if !rows.is_empty() && rows.iter().all(is_absent) {
                continue;
            }
            let text = |row: &ReportRow<'a>| match (kind, value(row)?) {
                (FigureKind::Prefix, _) if row.get("delimiter").is_some() => {
                    Some(row.prefix_text(keys))
                }
                (_, "") => None,
                (FigureKind::Key | FigureKind::Prefix, _) => {
                    Some(keys(&row.bytes(name)).into_owned())
                }
                (_, value) => kind.text(value, now),
            };
            let cells = rows.iter().map(|row| Cell {
                text: text(row),
                number: value(row).and_then(|value| kind.number(value, now)),
            });
            let cells: Vec<Cell> = cells.collect();
            let are_numbers = cells
                .iter()
                .all(|cell| cell.number.is_some() || cell.text.is_none());
            table.columns.push(TableColumn {
                definition,
                kind,
                is_number: !kind.is_text() && are_numbers,
            });
            for (row, cell) in table.rows.iter_mut().zip(cells) {
                row.cells.push(cell);
            }
        }
        table
    }
}
