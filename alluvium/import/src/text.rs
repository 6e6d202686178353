//! Turns the bytes of an input into UTF-8 text: gzip, UTF-16, byte order marks and line endings.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use ingest::rows::BYTE_ORDER_MARK;

/// Maximum number of bytes that are examined to detect the format.
const MAX_HEAD_BYTES: u64 = 64 << 10;

/// The characters of the bytes 0x80 to 0x9f in Windows-1252. The others are as in Latin-1.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";

/// A source of bytes.
pub(crate) type Stream = Box<dyn Read + Send>;

/// An input after decompression and decoding.
pub(crate) struct PlainInput {
    /// The start of the input, up to the end of the first line that is neither blank nor a comment.
    pub(crate) head: Vec<u8>,
    /// The whole input, including the head.
    pub(crate) stream: Stream,
    /// Whether the raw input is compressed.
    pub(crate) is_gzip: bool,
}

/// Opens `raw`. Binary formats are only decompressed.
pub(crate) fn open(raw: Stream) -> io::Result<PlainInput> {
    let (start, mut stream) = peek_two_bytes(raw)?;
    let is_gzip = start == [0x1f, 0x8b];
    if is_gzip {
        stream = Box::new(flate2::read::MultiGzDecoder::new(stream));
    }

    let (start, mut stream) = peek_two_bytes(stream)?;
    match start[..] {
        [0xff, 0xfe] | [b' '..=b'~', 0] => stream = Utf16::open(stream, u16::from_le_bytes),
        [0xfe, 0xff] | [0, b' '..=b'~'] => stream = Utf16::open(stream, u16::from_be_bytes),
        _ => {}
    }

    let mut rest = BufReader::new(stream);
    let mut head = read_head(&mut rest)?;
    let mut stream: Stream = Box::new(Cursor::new(head.clone()).chain(rest));
    let is_text = !head.starts_with(b"PAR1") && !head.trim_ascii_start().starts_with(b"{");
    if is_text && !head.contains(&b'\n') && head.trim_ascii().contains(&b'\r') {
        head = read_head(BufReader::new(CarriageReturns(&head[..])))?;
        stream = Box::new(CarriageReturns(stream));
    }
    Ok(PlainInput {
        head,
        stream,
        is_gzip,
    })
}

/// Returns `bytes` as text. Bytes that are not UTF-8 are read as Windows-1252.
pub(crate) fn decode(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Cow::Borrowed(text);
    }

    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        for &byte in chunk.invalid() {
            let special = WINDOWS_1252.chars().nth(usize::from(byte & 0x7f));
            text.push(special.unwrap_or(char::from(byte)));
        }
    }
    Cow::Owned(text)
}

fn peek_two_bytes(mut stream: Stream) -> io::Result<(Vec<u8>, Stream)> {
    let mut start = Vec::new();
    stream.by_ref().take(2).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(stream))))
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

/// Converts UTF-16 to UTF-8.
struct Utf16 {
    input: Stream,
    to_unit: fn([u8; 2]) -> u16,
    /// Input that does not make a whole character yet.
    undecoded: Vec<u8>,
    decoded: Cursor<Vec<u8>>,
}

impl Utf16 {
    const CHUNK_BYTES: usize = 32 << 10;

    fn open(input: Stream, to_unit: fn([u8; 2]) -> u16) -> Stream {
        Box::new(Utf16 {
            input,
            to_unit,
            undecoded: Vec::new(),
            decoded: Cursor::default(),
        })
    }
}

impl Read for Utf16 {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            let mut chunk = vec![0; Utf16::CHUNK_BYTES];
            let length = self.input.read(&mut chunk)?;
            if length == 0 {
                return Ok(0);
            }
            self.undecoded.extend_from_slice(&chunk[..length]);

            let (pairs, _) = self.undecoded.as_chunks::<2>();
            let mut units: Vec<u16> = pairs.iter().copied().map(self.to_unit).collect();
            units.pop_if(|unit| (0xd800..0xdc00).contains(unit));
            self.undecoded.drain(..2 * units.len());
            self.decoded = Cursor::new(String::from_utf16_lossy(&units).into_bytes());
        }
        self.decoded.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(bytes: Vec<u8>) -> String {
        let mut stream = open(Box::new(Cursor::new(bytes))).unwrap().stream;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).unwrap();
        decode(&bytes).into_owned()
    }

    #[test]
    fn usual_encodings_become_utf_8() {
        let long = "a😀\n".repeat(20_001) + "b";
        for mark in ["\u{feff}", ""] {
            for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let units = mark.encode_utf16().chain(long.encode_utf16());
                assert!(text(units.flat_map(to_bytes).collect()) == long);
            }
        }
        assert_eq!(text(b"Z\xe4hler \x80\r1\r".to_vec()), "Zähler €\n1\n");
    }
}
