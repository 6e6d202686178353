//! Reads CSV that has a header row and no annotations.
//!
//! The start of the file decides the header, the time, the tags and the types. Each batch is then
//! observed before it is converted. If a date or a number in it is ambiguous, the reader looks ahead
//! for the row that decides.

use std::collections::HashMap;
use std::collections::HashSet;

use model::ColumnType;
use model::text::shell_word;

use super::convert::{Column, LineBuffer, Role, RowFormat, is_word};
use super::fields::Fields;
use super::header::{Header, HeaderSearch, line_offset};
use super::numbers::is_absent;
use super::records::{Cell, Record, Records, trimmed};
use crate::batcher::{LineBatcher, TextBatch};
use crate::error::{Error, Result};
use crate::grammar::Grammar;
use crate::item::{Decimal, ReadContext};
use crate::layout::{Content, Row, Sample, check_column_count, sample_rows, stored_name};
use crate::names::resolve_header;
use crate::rows::RowCheck;
use crate::text::{Stream, decode_lossy};

/// Size of the start of a file, from which the types are inferred.
const START_BYTES: usize = 4 << 20;
/// Maximum number of cells from which the layout is inferred. Short rows are padded to the header.
const MAX_SAMPLE_CELLS: usize = START_BYTES;

/// The first words of the rows that sum up the others.
const TOTAL_WORDS: &str = "total totals totaal totalt totale sum summe summa gesamt gesamtsumme \
    yhteensä average avg mean mittelwert durchschnitt gemiddelde min max minimum maximum";

/// The delimiter of a converted sheet.
pub(crate) const SHEET_DELIMITER: u8 = b';';
/// The cell of a converted sheet for a formula whose result the workbook does not have.
pub(crate) const SHEET_UNCALCULATED: &str = "\u{1}";

pub(crate) fn read_plain(input: Stream, context: &ReadContext) -> Result<()> {
    context.require_table("CSV")?;
    read(input, false, context)
}

/// Reads the CSV to which a sheet of a workbook has been converted.
pub(crate) fn read_sheet(input: Stream, context: &ReadContext) -> Result<()> {
    read(input, true, context)
}

fn read(input: Stream, is_sheet: bool, context: &ReadContext) -> Result<()> {
    let mut batches = context.batcher(input, Grammar::Csv { delimiter: b',' });
    let Some(mut reader) = Reader::open(&mut batches, is_sheet, context)? else {
        return match context.options.structure.header_line {
            Some(line @ 2..) => Err(Error::refused(format!(
                "the file has no rows below line {line}: correct --header-line"
            ))),
            _ => context.note("the file has no rows below its header"),
        };
    };

    // The first write fixes the type of a column, after which a refusal would come too late.
    if reader.fields.has_new_attribute(&reader.format.columns) {
        let is_incomplete = batches.look_ahead(|batch| {
            reader.observe_ahead(batch);
            false
        })?;
        if is_incomplete {
            return Err(Error::invalid_input(
                "the pipe is too long to infer the types of its new attributes: import it from a \
                 file, or declare them first with ALTER TABLE ... ADD COLUMN",
            ));
        }
    }

    while let Some(batch) = batches.next_batch()? {
        let text = decode_lossy(&batch.text);
        let mut records = Records::split(&text, batch.first_line, reader.header.delimiter);
        if is_sheet {
            records.restore_line_breaks();
        }
        reader.observe(&records);
        if context.regular_file.is_some() && reader.fields.has_sparse_column(&reader.format.columns)
        {
            batches.look_ahead(|batch| {
                reader.observe_ahead(batch);
                false
            })?;
        }
        if reader.is_ambiguous() {
            batches.look_ahead(|batch| {
                reader.observe_ahead(batch);
                !reader.is_ambiguous()
            })?;
        }
        reader.convert(&records)?;
        reader.check.reserve_for_file(&batch);
    }
    reader.finish()
}

/// The state of one file.
struct Reader<'a> {
    context: &'a ReadContext,
    header: Header,
    is_sheet: bool,
    /// The names of the columns, in the table's spelling. One that is left out has none.
    names: Vec<String>,
    /// Whether each column is left out by a flag.
    is_ignored: Vec<bool>,
    format: RowFormat,
    fields: Fields,
    check: RowCheck<'a>,
    /// The columns without a name that have had no value yet.
    unnamed: Vec<usize>,
    /// The size of the previous request.
    request_bytes: usize,
}

impl<'a> Reader<'a> {
    /// Consumes the header, and infers the layout from the rows below it. Returns `None` if there
    /// are no rows.
    fn open(
        batches: &mut LineBatcher,
        is_sheet: bool,
        context: &'a ReadContext,
    ) -> Result<Option<Reader<'a>>> {
        loop {
            let start = batches.peek(START_BYTES)?;
            let text = decode_lossy(&start.lines);
            let check = RowCheck::new(context);
            let search = HeaderSearch {
                times: &check.times,
                has_times: !context.existing.is_attribute_table,
                structure: &context.options.structure,
                delimiter: is_sheet.then_some(SHEET_DELIMITER),
            };
            if let Some(header) = search.find(&text)? {
                check_column_count(header.names.len())?;
                batches.set_grammar(Grammar::Csv {
                    delimiter: header.delimiter,
                });
                // The lines of a cell that is too long must not pass for the header or for rows.
                if start.is_full {
                    batches.check_records(start.lines.len())?;
                }

                let rows = &text[line_offset(text.as_bytes(), header.first_row)..];
                let records = Records::split(rows, header.first_row, header.delimiter);
                if records.iter().next().is_some() || start.is_full {
                    batches.skip(line_offset(&start.lines, header.first_row));
                    let names = column_names(&header, &records, context)?;
                    let mut reader = Reader::new(header, &names, is_sheet, check, context)?;
                    reader.note_preamble()?;
                    reader.infer_layout(&records)?;
                    return Ok(Some(reader));
                }
            }

            if start.is_eof {
                return Ok(None);
            } else if start.is_full {
                return Err(Error::invalid_input(format!(
                    "the file has no header and rows in its first {} MiB, beyond which even \
                     --header-line cannot point: remove its preamble",
                    START_BYTES >> 20
                )));
            }
        }
    }

    /// Creates a reader for which every named column is a field.
    fn new(
        header: Header,
        names: &[String],
        is_sheet: bool,
        check: RowCheck<'a>,
        context: &'a ReadContext,
    ) -> Result<Reader<'a>> {
        // An empty name in `--columns` leaves its column out.
        let has_given_names = context.options.structure.columns.is_some();
        let resolved = resolve_header(names, context)?;
        let is_ignored = |name: &Option<String>| {
            name.as_ref()
                .is_none_or(|n| n.is_empty() && has_given_names)
        };
        let is_ignored: Vec<bool> = resolved.iter().map(is_ignored).collect();
        let names: Vec<String> = resolved
            .into_iter()
            .map(Option::unwrap_or_default)
            .collect();

        let mut columns = Vec::new();
        let mut unnamed = Vec::new();
        let mut seen = HashSet::new();
        for (index, name) in names.iter().enumerate() {
            let name = stored_name(&context.rename_for_device(name)).to_owned();
            let role = if name.is_empty() {
                unnamed.extend((!is_ignored[index]).then_some(index));
                Role::Ignored
            } else if seen.insert(name.clone()) {
                Role::Field(context.existing.columns.get(&name).copied().flatten())
            } else {
                return Err(Error::refused(format!(
                    "two columns would be stored as '{name}': name them with --columns, or leave \
                     one out with --ignore"
                )));
            };
            columns.push(Column::new(name, role));
        }

        // A sheet does not store the empty cells at the end of a row.
        let min_width = if is_sheet {
            0
        } else {
            header.min_width.min(columns.len())
        };
        // Which column is the time, and so keeps its name, is not known yet.
        let fields = Fields::new(&mut columns, context).map_err(|error| match error {
            Error::ColumnNotFound { column, .. } if !names.contains(&column) => {
                let available = names.clone();
                Error::ColumnNotFound { column, available }
            }
            error => error,
        })?;
        Ok(Reader {
            context,
            header,
            is_sheet,
            names,
            is_ignored,
            fields,
            format: RowFormat {
                width: columns.len(),
                columns,
                min_width,
                time: Vec::new(),
            },
            check,
            unnamed,
            request_bytes: 0,
        })
    }

    fn note_preamble(&self) -> Result<()> {
        if self.header.has_preamble {
            self.context.note(format!(
                "line {} is the header; the other lines above line {} are skipped",
                self.header.position, self.header.first_row
            ))?;
        }
        Ok(())
    }

    /// Chooses the time and the tags, and observes the first records.
    fn infer_layout(&mut self, records: &Records<'_>) -> Result<()> {
        let mut rows: Vec<Row> = Vec::new();
        for record in records.iter() {
            let Some(row) = self.data_row(&record) else {
                continue;
            };
            self.fields.observe(&self.format.columns, row, &record);
            if rows.len() < sample_rows(self.context)
                && rows.len() * self.format.width < MAX_SAMPLE_CELLS
            {
                let cell = |index: usize| {
                    let cell = row.get(index).filter(|_| !self.is_ignored[index])?;
                    cell.as_deref().map(str::to_owned)
                };
                rows.push((0..self.format.width).map(cell).collect());
            }
        }

        let contents: Vec<Content> = (0..self.format.width).map(|c| self.content(c)).collect();
        let sample = Sample {
            names: &self.names,
            contents: &contents,
            rows: &rows,
        };
        let layout = sample.layout(&mut self.check, self.context);
        let layout = layout.map_err(|error| self.header.add_doubt(error))?;
        for &tag in &layout.tags {
            self.format.columns[tag].role = Role::Tag;
        }
        for &time in &layout.time {
            self.format.columns[time].role = Role::Time;
        }
        self.unnamed.retain(|column| !layout.time.contains(column));
        self.format.time = layout.time;
        self.separate_words(records, &layout.tags)?;

        self.observe(records);
        self.fields.assumes_point = match self.header.delimiter {
            _ if self.is_sheet => true,
            b',' => true,
            b';' => false,
            _ => !self.check.times.has_dotted_dates(),
        };
        Ok(())
    }

    /// Sends the words of a numeric column to `<name>_string` if the table has that field, or if
    /// some series have numbers in a new column and others have words.
    fn separate_words(&mut self, records: &Records<'_>, tags: &[usize]) -> Result<()> {
        let rows = records.iter().filter_map(|record| self.data_row(&record));
        let rows: Vec<&[Cell<'_>]> = rows.collect();
        let names: HashSet<&String> = self.names.iter().collect();
        for (index, column) in self.format.columns.iter_mut().enumerate() {
            let name = format!("{}_string", column.name);
            let existing = self.context.existing.columns.get(&name);
            let survey = self.fields.survey(index);
            let is_mixed = || {
                survey.numbers > 1
                    && survey.words > 1
                    && 10 * (survey.numbers + survey.words) > rows.len() as u64
                    && !survey.has_identifiers()
                    && differs_by_series(&rows, tags, index)
            };
            let is_separated = match column.role {
                _ if names.contains(&name) => false,
                Role::Field(None) => is_mixed(),
                Role::Field(Some(ColumnType::Str | ColumnType::Bool)) => false,
                Role::Field(Some(_)) => {
                    existing == Some(&Some(ColumnType::Str))
                        || (column.has_requested_type && is_mixed())
                }
                _ => false,
            };
            if !is_separated {
                continue;
            }

            if column.role == Role::Field(None) {
                column.role = Role::Field(Some(ColumnType::F64));
            }
            let note = format!("the words of '{}' are stored in '{name}'", column.name);
            self.context.note(note)?;
            let words = Column::new(name, Role::Field(Some(ColumnType::Str)));
            column.words = Some(Box::new(words));
        }
        Ok(())
    }

    fn content(&self, index: usize) -> Content {
        let survey = self.fields.survey(index);
        let Role::Field(known_type) = self.format.columns[index].role else {
            return Content::Other;
        };
        match known_type.or_else(|| survey.column_type(Decimal::Point)) {
            _ if self.format.columns[index].has_requested_type => Content::Measurement,
            Some(ColumnType::Str) => Content::Text,
            Some(ColumnType::F64) => Content::Measurement,
            _ if survey.has_placeholder || survey.ambiguous().is_some() => Content::Measurement,
            Some(_) => Content::Other,
            None => Content::Text,
        }
    }

    /// Returns the cells of a record, unless it is malformed or holds no reading.
    #[inline]
    fn data_row<'r>(&self, record: &Record<'r>) -> Option<&'r [Cell<'r>]> {
        let row = record.cells.ok()?;
        (self.format.fits(row) && self.decoration(row).is_none()).then_some(row)
    }

    /// Returns the kind of a row that holds no reading.
    #[inline]
    fn decoration(&self, row: &[Cell<'_>]) -> Option<Decoration> {
        let cells = || (0..row.len()).map(|index| trimmed(row, index));
        let Some(first) = cells().find(|cell| !cell.is_empty()) else {
            return Some(Decoration::Filler);
        };
        if !first.starts_with(char::is_alphabetic) {
            return None;
        }
        if cells().eq(self.header.names.iter().map(String::as_str)) {
            return Some(Decoration::Filler);
        }

        let has_digit = |index: &usize| trimmed(row, *index).contains(|c: char| c.is_ascii_digit());
        if self.context.options.allows_arrival_time || self.format.time.iter().any(has_digit) {
            return None;
        }
        let word = first.split([' ', ':', '.']).next().unwrap_or_default();
        let is_total = TOTAL_WORDS
            .split(' ')
            .any(|total| word.eq_ignore_ascii_case(total))
            && cells().all(|cell| self.check.times.kind(cell).is_none());
        is_total.then_some(Decoration::Total)
    }

    fn observe(&mut self, records: &Records<'_>) {
        let mut joined = String::new();
        for record in records.iter() {
            if let Some(row) = self.data_row(&record) {
                self.fields.observe(&self.format.columns, row, &record);
                self.check
                    .times
                    .observe(self.format.time_text(row, &mut joined));
            }
        }
    }

    fn is_ambiguous(&self) -> bool {
        self.check.times.is_ambiguous() || self.fields.is_ambiguous(&self.format.columns)
    }

    /// Observes a later batch.
    fn observe_ahead(&mut self, batch: &TextBatch) {
        let text = decode_lossy(&batch.text);
        self.observe(&Records::split(
            &text,
            batch.first_line,
            self.header.delimiter,
        ));
    }

    /// Converts and emits records that have been observed.
    fn convert(&mut self, records: &Records<'_>) -> Result<()> {
        self.check.times.decide()?;
        self.fields.decide(&mut self.format.columns, self.context)?;

        let mut lines = LineBuffer::for_about(self.request_bytes);
        for record in records.iter() {
            match record.cells.ok().and_then(|row| self.decoration(row)) {
                Some(Decoration::Filler) => {}
                Some(Decoration::Total) => {
                    let position = record.position;
                    self.context
                        .note(format!("line {position} sums up others and is skipped"))?;
                }
                None => {
                    self.check_row(&record)?;
                    lines.push(&record, &mut self.format, &mut self.check, self.context)?;
                }
            }
        }
        self.request_bytes = lines.bytes();
        lines.emit(self.context)
    }

    /// Fails if `record` has a value that would be lost without a rejection.
    #[inline]
    fn check_row(&mut self, record: &Record<'_>) -> Result<()> {
        let row = record.cells.unwrap_or_default();
        let line = record.position;
        if let Some(&index) = self.unnamed.iter().find(|i| !trimmed(row, **i).is_empty()) {
            let number = index + 1;
            // Data frames write the numbers of their rows first.
            if index > 0 || trimmed(row, 0).parse::<u64>().is_err() {
                return Err(Error::refused(format!(
                    "column {number} has no name, but a value in line {line}: name all columns with \
                     --columns A,B,…, or specify --ignore {number}"
                )));
            }
            self.unnamed.retain(|other| *other != index);
            self.context.note("column 1 has no name and is skipped")?;
            return self.check_row(record);
        }

        if self.is_sheet && record.text.contains(SHEET_UNCALCULATED) {
            let mut names = self
                .names
                .iter()
                .enumerate()
                .filter(|(_, name)| !name.is_empty());
            if let Some((_, name)) = names.find(|(i, _)| trimmed(row, *i) == SHEET_UNCALCULATED) {
                return Err(Error::refused(format!(
                    "the formula of '{name}' in line {line} has no stored result: open and save the \
                     workbook in a spreadsheet, or specify --ignore {}",
                    shell_word(name)
                )));
            }
        }

        let lacks_digit =
            |index: &usize| !trimmed(row, *index).contains(|c: char| c.is_ascii_digit());
        if line == self.header.first_row
            && !self.context.options.allows_arrival_time
            && self.format.time.iter().all(lacks_digit)
        {
            self.context.note(format!(
                "line {line} has no time; if it belongs to the header, specify --header-line {line} \
                 --columns A,B,…"
            ))?;
        }
        Ok(())
    }

    fn finish(self) -> Result<()> {
        self.fields
            .note_mixed_columns(&self.format.columns, self.context)?;
        self.check.finish()
    }
}

/// A row that holds no reading.
enum Decoration {
    /// It has only delimiters, or repeats the header.
    Filler,
    Total,
}

/// Returns the names of `--columns`, which must fit the first of `records`, or else those of `header`.
fn column_names(
    header: &Header,
    records: &Records<'_>,
    context: &ReadContext,
) -> Result<Vec<String>> {
    let Some(names) = &context.options.structure.columns else {
        return Ok(header.names.clone());
    };

    let first = records.iter().find_map(|record| record.cells.ok());
    let row = first.unwrap_or_default();
    let used = (0..row.len()).rposition(|index| !trimmed(row, index).is_empty());
    let used = used.map_or(0, |last| last + 1);
    if !(used..=row.len().max(header.names.len())).contains(&names.len()) {
        return Err(Error::Usage(format!(
            "--columns has {} names, but the file has {} columns: name each, or leave a name empty \
             to skip its column",
            names.len(),
            used.max(header.min_width)
        )));
    }
    check_column_count(names.len())?;
    Ok(names.clone())
}

/// Returns whether each series of `rows` has only words or only numbers in `column`.
fn differs_by_series(rows: &[&[Cell<'_>]], tags: &[usize], column: usize) -> bool {
    let mut has_words = HashMap::new();
    rows.iter().all(|row| {
        let cell = trimmed(row, column);
        if is_absent(cell) {
            return true;
        }
        let series: Vec<_> = tags.iter().map(|tag| trimmed(row, *tag)).collect();
        *has_words.entry(series).or_insert(is_word(cell)) == is_word(cell)
    }) && !tags.is_empty()
}
