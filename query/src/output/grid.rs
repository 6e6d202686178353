//! The cells and borders of a table for terminals, which the format `table` and the CLI share:
//!
//! ```text
//! ┌───────────┬─────────┐
//! │ device_id │ celsius │
//! ├───────────┼─────────┤
//! │ pump-17   │    71.5 │
//! └───────────┴─────────┘
//! ```

use arrow::array::RecordBatch;
use arrow::error::ArrowError;
use arrow::util::display::{ArrayFormatter, FormatOptions};
use console::measure_text_width;

/// The layout of one column.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    /// The terminal columns to which its cells are padded. A wider cell overflows.
    pub width: usize,
    /// Whether the padding precedes the text.
    pub is_right_aligned: bool,
}

/// The columns of a table. It draws one row at a time, so that a table can be streamed.
#[derive(Debug)]
pub struct Grid(pub Vec<Column>);

impl Grid {
    /// Appends the top border, the `names` and the border below them.
    pub fn push_header(&self, out: &mut String, names: &[impl AsRef<str>]) {
        self.push_border(out, "┌", "┬", "┐");
        self.push_row(out, names);
        self.push_border(out, "├", "┼", "┤");
    }

    /// Appends one row. A cell with line breaks takes several lines.
    pub fn push_row(&self, out: &mut String, row: &[impl AsRef<str>]) {
        debug_assert_eq!(row.len(), self.0.len());
        let mut cells = Vec::from_iter(row.iter().map(|cell| cell.as_ref().lines()));
        let heights = cells.iter().map(|lines| lines.clone().count());
        for _ in 0..heights.fold(1, usize::max) {
            out.push('│');
            for (lines, column) in cells.iter_mut().zip(&self.0) {
                let text = lines.next().unwrap_or("");
                let padding = column.width.saturating_sub(width(text));
                let before = if column.is_right_aligned { padding } else { 0 };
                out.extend(std::iter::repeat_n(' ', before + 1));
                out.push_str(text);
                out.extend(std::iter::repeat_n(' ', padding - before + 1));
                out.push('│');
            }
            out.push('\n');
        }
    }

    /// Appends the bottom border.
    pub fn push_footer(&self, out: &mut String) {
        self.push_border(out, "└", "┴", "┘");
    }

    fn push_border(&self, out: &mut String, left: &str, middle: &str, right: &str) {
        let parts = Vec::from_iter(self.0.iter().map(|column| "─".repeat(column.width + 2)));
        out.extend([left, &parts.join(middle), right, "\n"]);
    }
}

/// Returns the width of the widest line in each column.
pub fn measure_columns(names: &[String], rows: &[Vec<String>]) -> Vec<usize> {
    let measure = |(index, name): (usize, &String)| {
        let lines = rows.iter().flat_map(|row| row[index].lines());
        lines.chain(name.lines()).map(width).fold(0, usize::max)
    };
    names.iter().enumerate().map(measure).collect()
}

/// Returns the terminal columns that `line` takes.
fn width(line: &str) -> usize {
    if line.is_ascii() {
        line.len()
    } else {
        measure_text_width(line)
    }
}

/// Returns the cells of each row of `batch`. Their control characters are escaped, except for
/// newlines if it `keeps_newlines`.
pub fn format_rows<'a>(
    batch: &'a RecordBatch,
    options: &FormatOptions<'a>,
    keeps_newlines: bool,
) -> Result<impl Iterator<Item = Vec<String>> + use<'a>, ArrowError> {
    let arrays = batch.columns().iter();
    let columns = arrays
        .map(|array| ArrayFormatter::try_new(array, options))
        .collect::<Result<Vec<_>, _>>()?;
    Ok((0..batch.num_rows()).map(move |row| {
        let cells = columns.iter().map(|column| column.value(row).to_string());
        cells.map(|cell| escape(cell, keeps_newlines)).collect()
    }))
}

/// Escapes control characters, so that `text` is safe to print to a terminal.
pub fn escape_control_chars(text: &str) -> String {
    escape(text.to_owned(), false)
}

fn escape(text: String, keeps_newlines: bool) -> String {
    let needs_escape = |c: char| c.is_control() && !(keeps_newlines && c == '\n');
    if !text.contains(needs_escape) {
        return text;
    }
    let mut escaped = String::new();
    for c in text.chars() {
        if needs_escape(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}
