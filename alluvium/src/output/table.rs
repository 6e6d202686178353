//! Table rendering for terminals.
//!
//! A table is fitted to the terminal width. Wide cells are truncated with `…`. If that is not
//! enough, columns are hidden: first the low-priority ones, then those in the middle. Control
//! characters from the server are always escaped. Machine-readable query results (CSV, JSON,
//! Parquet) are produced by the server and bypass this module.

use std::borrow::Cow;
use std::io::{self, Write};

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, SchemaRef};
use arrow::error::ArrowError;
use arrow::util::display::FormatOptions;
use console::{measure_text_width, truncate_str};
pub use query::output::grid::escape_control_chars;
use query::output::grid::{Column, Grid, format_rows, measure_columns};

/// Maximum number of rows displayed on a terminal. Further rows are only counted.
pub const MAX_DISPLAYED_ROWS: usize = 1_000;
/// Width below which columns are hidden instead of truncated further. It fits a timestamp with
/// milliseconds and most of an ID.
const PREFERRED_MIN_COLUMN_WIDTH: usize = 24;
/// Absolute minimum column width, used if the last two columns still do not fit.
const MIN_COLUMN_WIDTH: usize = 4;
const NULL: &str = "NULL";

/// Rows buffered for rendering as a table.
#[derive(Debug)]
pub struct TextTable {
    names: Vec<String>,
    right_aligned: Vec<bool>,
    rows: Vec<Vec<String>>,
    total_rows: u64,
    max_rows: usize,
    /// Indexes of the columns to hide first, in order.
    hide_first: Vec<usize>,
    /// Hint on how to see the hidden columns.
    hidden_columns_hint: &'static str,
    /// Whether this is `EXPLAIN` output. Plans span many lines, so they keep their newlines and are
    /// not rendered as cells.
    is_explain: bool,
}

impl TextTable {
    /// Creates an empty table that retains the first `max_rows` rows.
    pub fn new(schema: &SchemaRef, max_rows: usize) -> TextTable {
        let names = schema
            .fields()
            .iter()
            .map(|f| escape_control_chars(f.name()))
            .collect();
        let right_aligned = schema
            .fields()
            .iter()
            .map(|f| f.data_type().is_numeric() || matches!(f.data_type(), DataType::Boolean))
            .collect();
        let is_explain = schema
            .fields()
            .iter()
            .map(|f| f.name())
            .eq(["plan_type", "plan"]);
        let hidden_columns_hint = "use --format csv, or \\x in the shell";

        TextTable {
            names,
            right_aligned,
            rows: Vec::new(),
            total_rows: 0,
            max_rows,
            hide_first: Vec::new(),
            hidden_columns_hint,
            is_explain,
        }
    }

    /// Creates a table from string cells, for output that the CLI produces itself.
    pub fn from_strings(names: &[&str], rows: Vec<Vec<String>>) -> TextTable {
        let right_aligned = (0..names.len())
            .map(|i| {
                !rows.is_empty()
                    && rows
                        .iter()
                        .all(|r| r[i].parse::<f64>().is_ok() || r[i] == NULL)
            })
            .collect();
        let total_rows = rows.len() as u64;
        let names = names.iter().map(|n| (*n).to_owned()).collect();
        TextTable {
            names,
            right_aligned,
            rows,
            total_rows,
            max_rows: usize::MAX,
            hide_first: Vec::new(),
            hidden_columns_hint: "use --format json",
            is_explain: false,
        }
    }

    /// Sets the columns to hide first, in order, if the table is too wide.
    pub fn with_hide_first(mut self, names: &[&str]) -> TextTable {
        self.hide_first = names
            .iter()
            .filter_map(|hidden_name| self.names.iter().position(|name| name == hidden_name))
            .collect();
        self
    }

    /// Appends the rows of `batch`.
    pub fn push(&mut self, batch: &RecordBatch) -> Result<(), ArrowError> {
        self.total_rows += batch.num_rows() as u64;
        let rows_to_keep = self
            .max_rows
            .saturating_sub(self.rows.len())
            .min(batch.num_rows());
        if rows_to_keep == 0 {
            return Ok(());
        }

        let options = FormatOptions::new()
            .with_null(NULL)
            .with_timestamp_format(Some("%Y-%m-%dT%H:%M:%S%.fZ"))
            .with_timestamp_tz_format(Some("%Y-%m-%dT%H:%M:%S%.f%:z"));
        let rows = format_rows(batch, &options, self.is_explain)?;
        self.rows.extend(rows.take(rows_to_keep));
        Ok(())
    }

    /// Returns the number of rows appended, including those that are not displayed.
    pub fn total_rows(&self) -> u64 {
        self.total_rows
    }

    /// Returns the width of the table without any truncation.
    pub fn width(&self) -> usize {
        measure_columns(&self.names, &self.rows)
            .iter()
            .map(|cell| cell + 3)
            .sum::<usize>()
            + 1
    }

    /// Renders the table within `width` columns (`None` for no limit), followed by notes on any
    /// hidden columns and rows.
    pub fn render(&self, out: &mut impl Write, width: Option<usize>) -> io::Result<()> {
        if self.is_explain {
            return self.render_plans(out);
        }
        let hidden = self.render_grid(out, width)?;
        if let Some(width) = width.filter(|_| !hidden.is_empty()) {
            let count = hidden.len();
            let columns = if hidden.len() == 1 {
                "column"
            } else {
                "columns"
            };
            let note = format!(
                "… {count} more {columns} ({}): {}",
                self.hidden_columns_hint,
                hidden.join(", ")
            );
            writeln!(out, "{}", truncate_str(&note, width, "…"))?;
        }
        self.render_omitted_rows_note(out)
    }

    /// Renders the table without notes and returns the names of the hidden columns.
    pub fn render_grid(&self, out: &mut impl Write, width: Option<usize>) -> io::Result<Vec<&str>> {
        if self.names.is_empty() {
            return Ok(Vec::new());
        }

        let columns = fit_columns(
            &measure_columns(&self.names, &self.rows),
            &self.hide_first,
            width,
        );
        let grid_columns = columns.iter().map(|layout| Column {
            width: layout.width,
            is_right_aligned: layout.column.is_some_and(|index| self.right_aligned[index]),
        });
        let grid = Grid(grid_columns.collect());

        let mut text = String::new();
        grid.push_header(&mut text, &fit_row(&columns, &self.names));
        for row in &self.rows {
            grid.push_row(&mut text, &fit_row(&columns, row));
            out.write_all(text.as_bytes())?;
            text.clear();
        }
        grid.push_footer(&mut text);
        out.write_all(text.as_bytes())?;

        let is_hidden = |column: usize| !columns.iter().any(|layout| layout.column == Some(column));
        Ok(self
            .names
            .iter()
            .enumerate()
            .filter(|(column, _)| is_hidden(*column))
            .map(|(_, name)| name.as_str())
            .collect())
    }

    /// Renders each row as a block of `name value` lines.
    pub fn render_expanded(&self, out: &mut impl Write) -> io::Result<()> {
        if self.is_explain {
            return self.render_plans(out);
        }
        let widest = self
            .names
            .iter()
            .map(|n| measure_text_width(n))
            .max()
            .unwrap_or(0);
        for (number, row) in self.rows.iter().enumerate() {
            writeln!(out, "─── row {} ───", number + 1)?;
            for (name, cell) in self.names.iter().zip(row) {
                writeln!(
                    out,
                    "{}{name}  {cell}",
                    " ".repeat(widest - measure_text_width(name))
                )?;
            }
        }
        self.render_omitted_rows_note(out)
    }

    /// Renders plans without truncation, because shards and nodes appear at the end of the longest
    /// lines.
    fn render_plans(&self, out: &mut impl Write) -> io::Result<()> {
        for row in &self.rows {
            writeln!(out, "─── {} ───\n{}", row[0], row[1].trim_end())?;
        }
        self.render_omitted_rows_note(out)
    }

    fn render_omitted_rows_note(&self, out: &mut impl Write) -> io::Result<()> {
        match self.total_rows - self.rows.len() as u64 {
            0 => Ok(()),
            more => writeln!(
                out,
                "… {} more rows; use --format csv to print all, or add a LIMIT",
                format_thousands(more)
            ),
        }
    }
}

/// Layout of one displayed column. A `column` of `None` is the placeholder for the hidden columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ColumnLayout {
    column: Option<usize>,
    width: usize,
}

/// Fits the columns into `width`. Truncates the widest columns, then hides those in `hide_first`,
/// then hides middle columns, and finally truncates the rest down to `MIN_COLUMN_WIDTH`.
fn fit_columns(natural: &[usize], hide_first: &[usize], width: Option<usize>) -> Vec<ColumnLayout> {
    let mut layout: Vec<ColumnLayout> = natural
        .iter()
        .enumerate()
        .map(|(i, width)| ColumnLayout {
            column: Some(i),
            width: *width,
        })
        .collect();
    let Some(max_width) = width else {
        return layout;
    };

    narrow_widest(&mut layout, max_width);
    for column in hide_first {
        if layout_width(&layout) <= max_width {
            break;
        }
        layout.retain(|s| s.column != Some(*column));
        // Redistribute the freed width to the remaining columns.
        layout
            .iter_mut()
            .for_each(|s| s.width = s.column.map_or(s.width, |i| natural[i]));
        narrow_widest(&mut layout, max_width);
    }

    let mut hidden_at = None;
    while layout.len() > 2
        && layout_width(&layout) + if hidden_at.is_some() { 4 } else { 0 } > max_width
    {
        let middle = layout.len() / 2;
        layout.remove(middle);
        hidden_at = Some(middle);
    }
    if let Some(middle) = hidden_at {
        layout.insert(
            middle,
            ColumnLayout {
                column: None,
                width: 1,
            },
        );
    }

    while layout_width(&layout) > max_width {
        let Some(widest) = layout
            .iter_mut()
            .max_by_key(|s| s.width)
            .filter(|s| s.width > MIN_COLUMN_WIDTH)
        else {
            break;
        };
        widest.width -= 1;
    }
    layout
}

/// Returns the displayed cells of `row`, truncated to their columns.
fn fit_row<'a>(columns: &[ColumnLayout], row: &'a [String]) -> Vec<Cow<'a, str>> {
    let fit = |layout: &ColumnLayout| match layout.column {
        Some(index) => truncate_str(&row[index], layout.width, "…"),
        None => "…".into(),
    };
    columns.iter().map(fit).collect()
}

/// Returns the total width of `layout`, including borders.
fn layout_width(layout: &[ColumnLayout]) -> usize {
    layout.iter().map(|s| s.width + 3).sum::<usize>() + 1
}

/// Narrows the widest columns until the table fits or none is wider than
/// `PREFERRED_MIN_COLUMN_WIDTH`.
fn narrow_widest(layout: &mut [ColumnLayout], max_width: usize) {
    while layout_width(layout) > max_width {
        let widest = layout.iter().map(|s| s.width).max().unwrap_or(0);
        if widest <= PREFERRED_MIN_COLUMN_WIDTH {
            break;
        }

        let second = layout
            .iter()
            .map(|s| s.width)
            .filter(|w| *w < widest)
            .max()
            .unwrap_or(0)
            .max(PREFERRED_MIN_COLUMN_WIDTH);
        let widest_count = layout.iter().filter(|s| s.width == widest).count();
        let reduction = (layout_width(layout) - max_width)
            .div_ceil(widest_count)
            .min(widest - second)
            .max(1);

        layout
            .iter_mut()
            .filter(|s| s.width == widest)
            .for_each(|s| s.width -= reduction);
    }
}

/// Formats a number with thousands separators: `61520` becomes `61,520`.
pub fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a count with its noun, such as "1 file" or "1,000 files".
pub fn format_count(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", format_thousands(count))
}

/// Returns the width of stdout, or `None` if it is not a terminal.
pub fn terminal_width() -> Option<usize> {
    let term = console::Term::stdout();
    term.is_term().then(|| usize::from(term.size().1).max(20))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, Float64Array, StringViewArray, TimestampNanosecondArray};

    use super::*;

    fn sample_table() -> TextTable {
        let batch = RecordBatch::try_from_iter([
            (
                "time",
                Arc::new(TimestampNanosecondArray::from(vec![0, 1_500_000_000])) as ArrayRef,
            ),
            (
                "device_id",
                Arc::new(StringViewArray::from(vec![Some("phone-1"), None])),
            ),
            ("level", Arc::new(Float64Array::from(vec![71.5, 8.0]))),
        ])
        .unwrap();
        let mut table = TextTable::new(&batch.schema(), 10);
        table.push(&batch).unwrap();
        table
    }

    fn render_to_string(table: &TextTable, width: Option<usize>) -> String {
        let mut out = Vec::new();
        table.render(&mut out, width).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn table_is_rendered_with_borders() {
        let expected = "\
┌──────────────────────────┬───────────┬───────┐
│ time                     │ device_id │ level │
├──────────────────────────┼───────────┼───────┤
│ 1970-01-01T00:00:00Z     │ phone-1   │  71.5 │
│ 1970-01-01T00:00:01.500Z │ NULL      │   8.0 │
└──────────────────────────┴───────────┴───────┘
";
        assert_eq!(render_to_string(&sample_table(), None), expected);
    }

    #[test]
    fn every_line_fits_the_width() {
        let mut wide = sample_table();
        wide.rows[0][1] = "x".repeat(200);
        for width in 20..120 {
            for line in render_to_string(&wide, Some(width)).lines() {
                assert!(measure_text_width(line) <= width, "{width}: {line}");
            }
        }
    }

    #[test]
    fn middle_columns_are_hidden_when_truncation_is_not_enough() {
        let layout = fit_columns(&[30; 10], &[], Some(90));
        assert_eq!(layout.first().unwrap().column, Some(0));
        assert_eq!(layout.last().unwrap().column, Some(9));
        assert_eq!(layout.iter().filter(|s| s.column.is_none()).count(), 1);
        assert!(layout.iter().map(|s| s.width + 3).sum::<usize>() < 90);
    }

    #[test]
    fn low_priority_columns_are_hidden_first_and_free_their_width() {
        let visible = |width| {
            fit_columns(&[9, 9, 30, 9, 40], &[3, 1], Some(width))
                .iter()
                .map(|s| (s.column, s.width))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            visible(91),
            [
                (Some(0), 9),
                (Some(1), 9),
                (Some(2), 24),
                (Some(3), 9),
                (Some(4), 24)
            ]
        );
        assert_eq!(
            visible(90),
            [(Some(0), 9), (Some(1), 9), (Some(2), 29), (Some(4), 29)]
        );
        assert_eq!(visible(70), [(Some(0), 9), (Some(2), 25), (Some(4), 25)]);
    }

    #[test]
    fn hidden_columns_are_counted_and_named() {
        let names = ["first", "second", "third", "fourth"];
        let wide = TextTable::from_strings(&names, vec![vec!["x".repeat(20); 4]])
            .with_hide_first(&["third", "first"]);
        let last = |width| {
            render_to_string(&wide, width)
                .lines()
                .last()
                .map(str::to_owned)
                .unwrap_or_default()
        };
        assert_eq!(last(Some(80)), "… 1 more column (use --format json): third");
        assert_eq!(
            last(Some(60)),
            "… 2 more columns (use --format json): first, third"
        );
        assert!(last(None).starts_with('└'));
    }

    #[test]
    fn omitted_rows_are_reported() {
        let rows = sample_table();
        let small = TextTable {
            rows: rows.rows[..1].to_vec(),
            ..rows
        };
        assert!(render_to_string(&small, None).contains("… 1 more rows"));
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escape_control_chars("a\u{1b}[31mb\nc"), "a\\u{1b}[31mb\\nc");
    }

    #[test]
    fn numbers_have_separators() {
        for (number, text) in [
            (0, "0"),
            (999, "999"),
            (1000, "1,000"),
            (61520, "61,520"),
            (1234567, "1,234,567"),
        ] {
            assert_eq!(format_thousands(number), text);
        }
    }
}
