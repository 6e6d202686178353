//! Splits line protocol into batches at line boundaries.
//!
//! The input is read on a separate thread and decompressed if it is gzip. If the input pauses, as a
//! pipe may, the lines read so far are returned as a partial batch.
//!
//! A newline inside a quoted string belongs to its line. No other syntax is checked; validation is
//! left to the server. On the server an unterminated string consumes the rest of the request body,
//! so a line that contains one always ends its batch.

use std::io::{self, Cursor, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;

const READ_CHUNK_BYTES: usize = 256 << 10;
/// Maximum time that a line waits for its batch to fill.
const MAX_BATCH_DELAY: Duration = Duration::from_secs(1);
/// Size at which a batch is sent even if it has fewer lines than requested.
const MAX_BATCH_BYTES: usize = 8 << 20;
/// Maximum line length that any server accepts. A quoted string that exceeds it is assumed to have
/// a stray quote and is ended at its first newline, so that it cannot consume the whole file.
const MAX_LINE_BYTES: usize = 8 << 20;

/// Lines that are sent in one request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Batch {
    pub(super) text: Bytes,
    /// Number of data lines, excluding blank lines and comments.
    pub(super) lines: u64,
    /// One-based number of the first line within the input. Newlines inside strings are counted.
    pub(super) first_line: u64,
}

/// Reader that splits one input into batches.
pub(super) struct LineBatcher {
    /// Chunks from the reader thread. An empty chunk marks the end of the input.
    chunks: Receiver<io::Result<Vec<u8>>>,
    max_lines: usize,
    /// Input that has not been returned yet. Always starts at a line boundary.
    buffer: Vec<u8>,
    is_eof: bool,
    next_line: u64,
    /// Number of lines buffered for the next batch, including a trailing partial line.
    buffered_lines: Arc<AtomicU64>,
}

impl LineBatcher {
    /// Starts reading `input`. `buffered_lines` is kept up to date with the number of lines that
    /// have been read but not yet returned in a batch.
    pub(super) fn new(
        input: Box<dyn Read + Send>,
        max_lines: usize,
        buffered_lines: Arc<AtomicU64>,
    ) -> LineBatcher {
        let (sender, chunks) = sync_channel(0);
        // The thread is detached because it may block forever on a terminal or pipe.
        std::thread::spawn(move || read_chunks(input, &sender));
        LineBatcher {
            chunks,
            max_lines,
            buffer: Vec::new(),
            is_eof: false,
            next_line: 1,
            buffered_lines,
        }
    }

    /// Blocks until the next non-empty batch is available. Returns `None` at the end of the input.
    pub(super) fn next_batch(&mut self) -> io::Result<Option<Batch>> {
        let mut deadline = None;
        let mut end = 0;
        let mut lines = 0;
        let mut is_unterminated = false;
        loop {
            while lines < self.max_lines as u64 && end < MAX_BATCH_BYTES && !is_unterminated {
                let Some(line) = scan_first_line(&self.buffer[end..], self.is_eof) else {
                    break;
                };
                if is_point(&self.buffer[end..end + line.length]) {
                    lines += 1;
                }
                end += line.length;
                is_unterminated = line.is_unterminated;
            }
            let full = lines == self.max_lines as u64 || end >= MAX_BATCH_BYTES || is_unterminated;
            if full && lines == 0 {
                // Skip a batch that contains only comments.
                self.take_prefix(end);
                end = 0;
                is_unterminated = false;
                continue;
            }
            if full || self.is_eof {
                break;
            }
            self.buffered_lines
                .store(lines + u64::from(is_point(&self.buffer[end..])), Relaxed);
            if lines > 0 && deadline.is_none() {
                deadline = Some(Instant::now() + MAX_BATCH_DELAY);
            }
            let Some(chunk) = self.next_chunk(deadline)? else {
                break;
            };
            self.is_eof = chunk.is_empty();
            self.buffer.extend(chunk);
        }
        self.buffered_lines.store(0, Relaxed);
        let first_line = self.next_line;
        let text = self.take_prefix(end);
        Ok((lines > 0).then_some(Batch {
            text,
            lines,
            first_line,
        }))
    }

    /// Receives the next chunk. Returns `None` if the deadline passes first.
    fn next_chunk(&self, deadline: Option<Instant>) -> io::Result<Option<Vec<u8>>> {
        let received = match deadline {
            Some(deadline) => self
                .chunks
                .recv_timeout(deadline.saturating_duration_since(Instant::now())),
            None => self.chunks.recv().map_err(RecvTimeoutError::from),
        };
        match received {
            Ok(chunk) => chunk.map(Some),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => {
                Err(io::Error::other("the reader thread exited unexpectedly"))
            }
        }
    }

    /// Removes the first `end` bytes from the buffer and advances the line number.
    fn take_prefix(&mut self, end: usize) -> Bytes {
        let rest = self.buffer.split_off(end);
        let text = std::mem::replace(&mut self.buffer, rest);
        self.next_line += text.iter().filter(|byte| **byte == b'\n').count() as u64;
        Bytes::from(text)
    }
}

/// Sends the input in chunks until it ends or the receiver is dropped.
fn read_chunks(input: Box<dyn Read + Send>, chunks: &SyncSender<io::Result<Vec<u8>>>) {
    let mut input = match decompress_if_gzip(input) {
        Ok(input) => input,
        Err(error) => return drop(chunks.send(Err(error))),
    };
    loop {
        let mut chunk = vec![0; READ_CHUNK_BYTES];
        let read = input.read(&mut chunk).map(|length| {
            chunk.truncate(length);
            chunk
        });
        let is_last = !read.as_ref().is_ok_and(|chunk| !chunk.is_empty());
        if chunks.send(read).is_err() || is_last {
            return;
        }
    }
}

/// Wraps the input in a gzip decoder if it starts with the gzip magic bytes.
fn decompress_if_gzip(mut input: Box<dyn Read + Send>) -> io::Result<Box<dyn Read + Send>> {
    let mut start = Vec::new();
    input.by_ref().take(2).read_to_end(&mut start)?;
    let is_gzip = start == [0x1f, 0x8b];
    let full_input = Cursor::new(start).chain(input);
    Ok(match is_gzip {
        true => Box::new(flate2::read::MultiGzDecoder::new(full_input)),
        false => Box::new(full_input),
    })
}

fn is_point(line: &[u8]) -> bool {
    let start = line.trim_ascii_start();
    !start.is_empty() && start[0] != b'#'
}

struct LineExtent {
    /// Length in bytes, including the newline.
    length: usize,
    /// Whether the line was cut at a point where the grammar does not end it.
    is_unterminated: bool,
}

/// Returns the extent of the first line, or `None` if more input is needed.
fn scan_first_line(text: &[u8], is_eof: bool) -> Option<LineExtent> {
    if text.is_empty() {
        return None;
    }
    match find_line_end(text) {
        LineEnd::At(length) if length <= MAX_LINE_BYTES => Some(LineExtent {
            length,
            is_unterminated: false,
        }),
        // The last line does not need a trailing newline.
        LineEnd::EndOfInput if is_eof => Some(LineExtent {
            length: text.len(),
            is_unterminated: false,
        }),
        LineEnd::EndOfInput | LineEnd::InString if !is_eof && text.len() <= MAX_LINE_BYTES => None,
        _ => match text.iter().position(|byte| *byte == b'\n') {
            Some(newline) => Some(LineExtent {
                length: newline + 1,
                is_unterminated: true,
            }),
            None if !is_eof && text.len() < 2 * MAX_LINE_BYTES => None,
            None => Some(LineExtent {
                length: text.len(),
                is_unterminated: true,
            }),
        },
    }
}

/// Result of searching for the end of a line.
enum LineEnd {
    /// The line ends with the newline that precedes this offset.
    At(usize),
    /// The text ends without a terminating newline.
    EndOfInput,
    /// The text ends inside a quoted string.
    InString,
}

fn find_line_end(text: &[u8]) -> LineEnd {
    #[derive(PartialEq)]
    enum ScanState {
        LineStart,
        Comment,
        Key,
        Fields,
        QuotedString,
        Timestamp,
    }
    let mut state = ScanState::LineStart;
    let mut offset = 0;
    while offset < text.len() {
        let byte = text[offset];
        match (&state, byte) {
            (ScanState::QuotedString, b'\\') => offset += 1,
            (ScanState::QuotedString, b'"') => state = ScanState::Fields,
            (ScanState::QuotedString, _) => {}
            (_, b'\n') => return LineEnd::At(offset + 1),
            (ScanState::LineStart, b' ' | b'\t' | b'\r') => {}
            (ScanState::LineStart, b'#') => state = ScanState::Comment,
            (ScanState::LineStart | ScanState::Key | ScanState::Fields, b'\\') => {
                if state == ScanState::LineStart {
                    state = ScanState::Key;
                }
                // Any other backslash is a literal character.
                if matches!(text.get(offset + 1), Some(b',' | b'=' | b' ')) {
                    offset += 1;
                }
            }
            (ScanState::LineStart, _) => state = ScanState::Key,
            // The fields may be preceded by several spaces.
            (ScanState::Key, b' ') if text.get(offset + 1) != Some(&b' ') => {
                state = ScanState::Fields
            }
            (ScanState::Fields, b'=') if text.get(offset + 1) == Some(&b'"') => {
                offset += 1;
                state = ScanState::QuotedString;
            }
            (ScanState::Fields, b' ') => state = ScanState::Timestamp,
            _ => {}
        }
        offset += 1;
    }
    if state == ScanState::QuotedString {
        LineEnd::InString
    } else {
        LineEnd::EndOfInput
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn batches(text: &str, max_lines: usize) -> Vec<(String, u64, u64)> {
        let mut batches = LineBatcher::new(
            Box::new(io::Cursor::new(text.as_bytes().to_vec())),
            max_lines,
            Arc::default(),
        );
        std::iter::from_fn(|| batches.next_batch().unwrap())
            .map(|b| {
                (
                    String::from_utf8(b.text.to_vec()).unwrap(),
                    b.lines,
                    b.first_line,
                )
            })
            .collect()
    }

    #[test]
    fn batches_end_at_line_boundaries_without_losing_bytes() {
        let text = "a v=1 1\n# note\n\nb v=2 2\nc v=3 3";
        let actual = batches(text, 2);
        assert_eq!(
            actual,
            [
                ("a v=1 1\n# note\n\nb v=2 2\n".to_owned(), 2, 1),
                ("c v=3 3".to_owned(), 1, 5)
            ]
        );
        assert_eq!(batches("", 2), []);
        assert_eq!(batches("\n# only notes\n", 2), []);
    }

    #[test]
    fn complete_lines_are_flushed_when_input_pauses() {
        let (reader, mut writer) = io::pipe().unwrap();
        let mut batches = LineBatcher::new(Box::new(reader), 5_000, Arc::default());
        writer.write_all(b"a v=1 1\nb v=2 2\nc v=").unwrap();
        let batch = batches.next_batch().unwrap().unwrap();
        assert_eq!(
            (&batch.text[..], batch.lines),
            (&b"a v=1 1\nb v=2 2\n"[..], 2)
        );
        writer.write_all(b"3 3\n").unwrap();
        drop(writer);
        let batch = batches.next_batch().unwrap().unwrap();
        assert_eq!((&batch.text[..], batch.first_line), (&b"c v=3 3\n"[..], 3));
        assert_eq!(batches.next_batch().unwrap(), None);
    }

    #[test]
    fn newline_in_string_does_not_end_the_line() {
        for line in [
            "a s=\"x\ny\",v=1 1\n",
            "a s=\"q\\\"\n\" 1\n",
            "a s=\"back\\\\\"\n",
            "a,tag=\"letter v=1\n",
            "\"table v=1\n",
            "a\\ b,t=c\\,d s=\"\n\n\"\n",
            "a  s=\"\n\"\n",
        ] {
            let two = format!("{line}z v=1\n");
            let lines: Vec<String> = batches(&two, 1).into_iter().map(|b| b.0).collect();
            assert_eq!(lines, [line, "z v=1\n"]);
        }
    }

    #[test]
    fn last_line_may_have_quoted_newlines_and_no_trailing_newline() {
        for text in ["m s=\"a\nx v=666 1\n\" 49", "m s=\"a\nx v=666 1\n\""] {
            assert_eq!(batches(text, 5_000), [(text.to_owned(), 1, 1)]);
        }
    }

    #[test]
    fn backslash_does_not_escape_a_backslash() {
        let text = "m,t=C:\\\\ b s=\"a\nx v=666 1\n\" 49\nz v=1\n";
        let lines: Vec<String> = batches(text, 1).into_iter().map(|b| b.0).collect();
        assert_eq!(lines.len(), 2, "{lines:?}");
    }

    #[test]
    fn stray_quote_does_not_consume_the_file() {
        let mut text = "a s=\"unfinished\n".to_owned();
        for _ in 0..300_000 {
            text.push_str("b,device_id=x v=1.25 1780000000000000000\n");
        }
        let actual = batches(&text, 5_000);
        assert_eq!(actual.iter().map(|b| b.1).sum::<u64>(), 300_001);
        assert_eq!(actual.iter().map(|b| b.0.len()).sum::<usize>(), text.len());
        assert!(actual.len() > 10);
    }

    #[test]
    fn oversized_line_is_sent_unsplit() {
        let long = format!("a s={} 1\n", "x".repeat(3 * MAX_LINE_BYTES / 2));
        let lines: Vec<String> = batches(&format!("{long}b v=1\n"), 1)
            .into_iter()
            .map(|b| b.0)
            .collect();
        assert!(
            lines == [long.as_str(), "b v=1\n"],
            "{:?}",
            lines.iter().map(String::len).collect::<Vec<_>>()
        );
    }

    #[test]
    fn unterminated_string_ends_its_batch() {
        let actual = batches("a v=1 1\nb s=\"x 2\nc v=3 3\nd v=4 4\n", 5_000);
        assert_eq!(
            actual,
            [
                ("a v=1 1\nb s=\"x 2\n".to_owned(), 2, 1),
                ("c v=3 3\nd v=4 4\n".to_owned(), 2, 3)
            ]
        );
    }

    #[test]
    fn line_numbers_continue_across_batches() {
        let firsts: Vec<u64> = batches("a s=\"1\n2\"\nb v=1\n\n\nc v=1\n", 1)
            .into_iter()
            .map(|b| b.2)
            .collect();
        assert_eq!(firsts, [1, 3, 4]);
    }
}
