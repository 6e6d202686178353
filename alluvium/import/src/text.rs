//! Turns the bytes of an input into UTF-8 text: gzip, encodings and line endings.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::str::FromStr;

use encoding_rs::UTF_8;
use encoding_rs_io::DecodeReaderBytesBuilder;

/// Maximum number of bytes that are examined to detect the format.
const MAX_HEAD_BYTES: u64 = 64 << 10;
/// The first bytes of a ZIP archive, such as a workbook.
pub(crate) const ZIP_MAGIC: &[u8] = b"PK\x03\x04";

/// A source of bytes.
pub(crate) type Stream = Box<dyn Read + Send>;

/// The encoding of text that has no byte order mark. The default is UTF-8.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Encoding(Option<&'static encoding_rs::Encoding>);

impl FromStr for Encoding {
    type Err = &'static str;

    /// Parses a label of the WHATWG Encoding Standard, which may have more hyphens, as `latin-1` has.
    fn from_str(label: &str) -> Result<Encoding, &'static str> {
        let find = |label: &str| encoding_rs::Encoding::for_label_no_replacement(label.as_bytes());
        let encoding = find(label)
            .or_else(|| find(&label.replace('-', "")))
            .ok_or("use a name such as windows-1252, iso-8859-2, shift_jis, gbk or utf-16le")?;
        Ok(Encoding((encoding != UTF_8).then_some(encoding)))
    }
}

/// An input after decompression and decoding.
pub(crate) struct PlainInput {
    /// The start of the input, up to the end of the first line that is neither blank nor a comment.
    pub(crate) head: Vec<u8>,
    /// The whole input, including the head. It may have invalid text.
    pub(crate) stream: Stream,
    /// Whether the raw input is compressed.
    pub(crate) is_gzip: bool,
    /// Whether the raw input has another encoding than UTF-8.
    is_transcoded: bool,
}

impl PlainInput {
    /// Returns the stream, which fails at the first bytes that are invalid in its encoding.
    pub(crate) fn into_text(self) -> io::Result<Stream> {
        // UTF-16 without a byte order mark is often valid UTF-8.
        if self.head.iter().take(2).any(|byte| *byte == 0) {
            return Err(invalid_text(1));
        }
        Ok(Box::new(ValidText {
            input: self.stream,
            is_transcoded: self.is_transcoded,
            line: 1,
            partial: Vec::new(),
        }))
    }
}

/// Opens `raw`. Binary formats are only decompressed.
pub(crate) fn open(raw: Stream, Encoding(encoding): Encoding) -> io::Result<PlainInput> {
    let (start, mut stream) = peek_two_bytes(raw)?;
    let is_gzip = start == [0x1f, 0x8b];
    if is_gzip {
        stream = Box::new(flate2::read::MultiGzDecoder::new(stream));
    }

    let (start, stream) = peek_two_bytes(stream)?;
    let is_transcoded = encoding.is_some() || encoding_rs::Encoding::for_bom(&start).is_some();
    let decoded = DecodeReaderBytesBuilder::new()
        .encoding(encoding)
        .bom_override(true)
        .strip_bom(true)
        .utf8_passthru(encoding.is_none())
        .build(stream);

    let mut rest = BufReader::new(decoded);
    let mut head = read_head(&mut rest)?;
    let mut stream: Stream = Box::new(Cursor::new(head.clone()).chain(rest));
    let is_binary = head.starts_with(b"PAR1") || head.starts_with(ZIP_MAGIC);
    let has_lines = !is_binary && !head.trim_ascii_start().starts_with(b"{");
    if has_lines && !head.contains(&b'\n') && head.trim_ascii().contains(&b'\r') {
        head = read_head(BufReader::new(CarriageReturns(&head[..])))?;
        stream = Box::new(CarriageReturns(stream));
    }
    Ok(PlainInput {
        head,
        stream,
        is_gzip,
        is_transcoded,
    })
}

/// Like [`str::trim`], but faster for text without padding.
#[inline]
pub(crate) fn trim(text: &str) -> &str {
    if has_visible_ends(text) {
        text
    } else {
        text.trim()
    }
}

/// Returns whether `text` is empty, or starts and ends with a visible character of ASCII.
#[inline]
pub(crate) fn has_visible_ends(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes.first().is_none_or(u8::is_ascii_graphic) && bytes.last().is_none_or(u8::is_ascii_graphic)
}

/// Like [`String::from_utf8_lossy`], but faster for valid text.
pub(crate) fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    std::str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
}

fn peek_two_bytes(mut stream: Stream) -> io::Result<(Vec<u8>, Stream)> {
    let mut start = Vec::new();
    stream.by_ref().take(2).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(stream))))
}

/// Reads up to the end of the first line that is neither blank nor a comment, so that a slow pipe
/// is not waited for.
fn read_head(input: impl BufRead) -> io::Result<Vec<u8>> {
    let mut input = input.take(MAX_HEAD_BYTES);
    let mut head = Vec::new();
    loop {
        let start = head.len();
        let is_eof = input.read_until(b'\n', &mut head)? == 0;
        if is_eof || !matches!(head[start..].trim_ascii_start(), [] | [b'#', ..]) {
            return Ok(head);
        }
    }
}

/// Converts text whose lines end with a carriage return alone.
struct CarriageReturns<R>(R);

impl<R: Read> Read for CarriageReturns<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        for byte in buffer[..length].iter_mut().filter(|byte| **byte == b'\r') {
            *byte = b'\n';
        }
        Ok(length)
    }
}

/// Passes on decoded text, and fails if the raw bytes were invalid.
struct ValidText {
    input: Stream,
    /// Whether the decoder has replaced invalid bytes by U+FFFD. Otherwise it has passed them on.
    is_transcoded: bool,
    /// The number of the line that is being read.
    line: usize,
    /// The start of a character whose rest has not been read.
    partial: Vec<u8>,
}

impl Read for ValidText {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        let mut joined = std::mem::take(&mut self.partial);
        let bytes = if joined.is_empty() {
            &buffer[..length]
        } else {
            joined.extend_from_slice(&buffer[..length]);
            &joined[..]
        };

        let replaced = self
            .is_transcoded
            .then(|| memchr::memmem::find(bytes, "\u{fffd}".as_bytes()));
        let (valid_length, is_invalid) = match (replaced.flatten(), std::str::from_utf8(bytes)) {
            (Some(offset), _) => (offset, true),
            (None, Ok(_)) => (bytes.len(), false),
            (None, Err(error)) => (
                error.valid_up_to(),
                error.error_len().is_some() || length == 0,
            ),
        };
        self.line += memchr::memchr_iter(b'\n', &bytes[..valid_length]).count();
        if is_invalid {
            return Err(invalid_text(self.line));
        }
        self.partial = bytes[valid_length..].to_vec();
        Ok(length)
    }
}

fn invalid_text(line: usize) -> io::Error {
    io::Error::other(format!(
        "invalid text in line {line}: specify the encoding of the file, such as --encoding \
         windows-1252 or --encoding utf-16le; the default is UTF-8"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(bytes: &[u8], label: &str) -> io::Result<String> {
        let raw = Box::new(Cursor::new(bytes.to_vec()));
        io::read_to_string(open(raw, label.parse().unwrap())?.into_text()?)
    }

    #[test]
    fn byte_order_mark_overrides_the_encoding() {
        let long = "a😀\n".repeat(20_001) + "b";
        let marked = format!("\u{feff}{long}");
        for label in ["utf-8", "latin-1"] {
            assert!(text(marked.as_bytes(), label).unwrap() == long);
            for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes: Vec<u8> = marked.encode_utf16().flat_map(to_bytes).collect();
                assert!(text(&bytes, label).unwrap() == long);
            }
        }
        assert_eq!(
            text(b"Z\xe4hler \x80\r1\r", "cp1252").unwrap(),
            "Zähler €\n1\n"
        );
    }

    #[test]
    fn invalid_bytes_name_their_line() {
        for (bytes, label) in [
            (&b"ab\nZ\xe4hler\n"[..], "utf-8"),
            (b"ab\nb\xc3", "utf-8"),
            (b"ab\n\x81\n", "shift_jis"),
        ] {
            let error = text(bytes, label).unwrap_err().to_string();
            assert!(error.contains("line 2: "), "{error}");
        }
    }
}
