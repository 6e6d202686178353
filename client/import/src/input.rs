//! Opens an input, decompresses it, detects its format and runs the matching reader.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use ingest::line_protocol::BYTE_ORDER_MARK;

use crate::error::Result;
use crate::grammar::Directive;
use crate::item::ReadContext;
use crate::{csv, json, line_protocol, parquet};

/// Maximum number of bytes that are examined to detect the format.
const MAX_HEAD_BYTES: u64 = 64 << 10;

/// The first words of the annotations that identify InfluxDB's CSV.
const ANNOTATIONS: [&str; 2] = ["#datatype", "#constant"];

/// A source of records. Its format and compression are detected from its content.
#[derive(Clone, Debug)]
pub enum Input {
    /// A regular file, or a named pipe.
    File(PathBuf),
    /// The standard input of this process.
    Stdin,
}

impl Input {
    pub(crate) fn path(&self) -> Option<&Path> {
        match self {
            Input::File(path) => Some(path),
            Input::Stdin => None,
        }
    }
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Input::File(path) => write!(f, "{}", path.display()),
            Input::Stdin => f.write_str("standard input"),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Format {
    /// Plain line protocol, or an InfluxDB export.
    LineProtocol,
    Csv {
        delimiter: u8,
    },
    AnnotatedCsv,
    JsonLines,
    /// An array, or pretty-printed objects.
    JsonDocument,
    Parquet,
}

/// Reads a file, or standard input if there is no `path`.
pub(crate) fn read(path: Option<&Path>, context: &ReadContext) -> Result<()> {
    let file = path.map(File::open).transpose()?;
    let raw: Box<dyn Read + Send> = match &file {
        Some(file) => Box::new(file.try_clone()?),
        None => Box::new(io::stdin()),
    };

    // Progress is measured in raw bytes, before decompression. Read-ahead is small, so this closely
    // tracks the bytes sent.
    let progress_start = context.bytes_read.get();
    let PlainInput { input, is_gzip } = decompress_if_gzip(context.bytes_read.wrap(raw))?;
    let mut input = BufReader::new(input);
    let head = read_head(&mut input)?;
    let format = detect(&head, path.and_then(Path::to_str).unwrap_or_default());

    let mut input: Box<dyn Read + Send> = Box::new(Cursor::new(head).chain(input));
    match format {
        Format::LineProtocol => line_protocol::read(input, context),
        Format::Csv { delimiter } => csv::read_plain(input, delimiter, context),
        Format::AnnotatedCsv => csv::read_annotated(input, context),
        Format::JsonLines => json::read_lines(input, context),
        Format::JsonDocument => json::read_document(input, context),
        Format::Parquet => {
            let table = context.require_table("Parquet")?;
            let (file, raw_bytes) = match file {
                Some(file) if !is_gzip && file.metadata()?.is_file() => {
                    let raw_bytes = file.metadata()?.len();
                    (file, raw_bytes)
                }
                // Parquet needs random access.
                _ => {
                    let mut copy = tempfile::tempfile()?;
                    io::copy(&mut input, &mut copy)?;
                    (copy, context.bytes_read.get() - progress_start)
                }
            };
            parquet::read(&file, table, context, &|fraction| {
                let bytes = (raw_bytes as f64 * fraction) as u64;
                context.bytes_read.set(progress_start.saturating_add(bytes));
            })
        }
    }
}

/// An input after decompression.
struct PlainInput {
    input: Box<dyn Read + Send>,
    /// Whether the raw input is compressed.
    is_gzip: bool,
}

/// Decompresses the input if it starts with the gzip magic bytes.
fn decompress_if_gzip(mut input: Box<dyn Read + Send>) -> io::Result<PlainInput> {
    let mut start = Vec::new();
    input.by_ref().take(2).read_to_end(&mut start)?;
    let is_gzip = start == [0x1f, 0x8b];
    let full_input = Cursor::new(start).chain(input);
    let input: Box<dyn Read + Send> = if is_gzip {
        Box::new(flate2::read::MultiGzDecoder::new(full_input))
    } else {
        Box::new(full_input)
    };
    Ok(PlainInput { input, is_gzip })
}

/// Reads up to the end of the first line that is neither blank nor a comment, so that a slow pipe
/// is not waited for. Removes a byte order mark.
fn read_head(input: impl BufRead) -> io::Result<Vec<u8>> {
    let mut input = input.take(MAX_HEAD_BYTES);
    let mut head = Vec::new();
    loop {
        let start = head.len();
        let is_eof = input.read_until(b'\n', &mut head)? == 0;
        if start == 0 && head.starts_with(BYTE_ORDER_MARK) {
            head.drain(..BYTE_ORDER_MARK.len());
        }
        if is_eof || !matches!(head[start..].trim_ascii_start(), [] | [b'#', ..]) {
            return Ok(head);
        }
    }
}

/// Detects the format from the result of [`read_head`]. The file's `name` decides only if the
/// content is ambiguous.
fn detect(head: &[u8], name: &str) -> Format {
    let name = name.to_ascii_lowercase();
    let extension = name
        .trim_end_matches(".gz")
        .rsplit_once('.')
        .map(|(_, extension)| extension);
    if matches!(head, [b'P', b'A', b'R', b'1', 0..0x20, ..]) || extension == Some("parquet") {
        return Format::Parquet;
    }

    let head = String::from_utf8_lossy(head);
    let is_annotation = |line: &str| {
        line.split([',', ' '])
            .next()
            .is_some_and(|word| ANNOTATIONS.contains(&word))
    };
    let is_directive = |line: &str| Directive::parse(line.as_bytes()).is_some();
    if extension == Some("lp") || head.lines().any(is_directive) {
        return Format::LineProtocol;
    }
    if head.lines().any(is_annotation) {
        return Format::AnnotatedCsv;
    }

    let line = head.lines().next_back().unwrap_or_default().trim_start();
    let (count, delimiter) = [b'\t', b';', b',']
        .into_iter()
        .map(|delimiter| (line.matches(char::from(delimiter)).count(), delimiter))
        .max_by_key(|(count, _)| *count)
        .unwrap_or_default();
    let compact: String = line.chars().filter(|c| *c != ' ').take(2).collect();
    match (extension, compact.as_str()) {
        (_, "[" | "[{" | "[]" | "{") => Format::JsonDocument,
        (Some("json" | "jsonl" | "ndjson"), _) | (_, "{\"" | "{}") => Format::JsonLines,
        (Some("csv" | "tsv"), _) => Format::Csv { delimiter },
        // Every line of line protocol has a field.
        _ if count > 0 && !line.contains('=') && !line.starts_with('#') => {
            Format::Csv { delimiter }
        }
        _ => Format::LineProtocol,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_detected_from_the_first_record() {
        let csv = |delimiter| Format::Csv { delimiter };
        for (text, name, format) in [
            ("", "", Format::LineProtocol),
            ("# only, a note\n", "", Format::LineProtocol),
            ("# note\nm,a=b v=1\n", "", Format::LineProtocol),
            ("{odd,a=b v=1\n", "", Format::LineProtocol),
            ("PAR1 v=1\n", "", Format::LineProtocol),
            ("# DDL\nCREATE DATABASE \"a,b\"\n", "", Format::LineProtocol),
            ("m,broken\n", "a.lp.gz", Format::LineProtocol),
            ("\u{feff}time,v\r\n1,a=b\r\n", "", csv(b',')),
            ("time;a,b;c\n", "", csv(b';')),
            ("time\tv\n", "", csv(b'\t')),
            ("time,a=b\n", "A.CSV", csv(b',')),
            (
                "#group,false\n#datatype,string\n,result\n",
                "a.csv",
                Format::AnnotatedCsv,
            ),
            ("#datatype measurement\nm\n", "", Format::AnnotatedCsv),
            ("\n{ \"a\": 1, \"b\": 2 }\n", "", Format::JsonLines),
            ("[\n  {\"a\": 1}]", "a.json", Format::JsonDocument),
            ("PAR1\u{15}\u{4}", "", Format::Parquet),
        ] {
            let head = read_head(text.as_bytes()).unwrap();
            assert_eq!(detect(&head, name), format, "{text:?}");
        }
    }
}
