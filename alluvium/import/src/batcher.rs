//! Splits text into batches at record boundaries.
//!
//! The input is read on a separate thread. If it pauses, as a pipe may, the records read so far are
//! returned as a partial batch.
//!
//! In line protocol, a directive of an InfluxDB export always starts a batch. A line with an
//! unterminated string always ends one, because on the server it consumes the rest of the body.
//!
//! A record is never cut for its length, because its rest would be read as records.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};

use crate::grammar::{Directive, Grammar, LineExtent, MAX_LINE_BYTES};
use crate::text::{self, Encoding};

const READ_CHUNK_BYTES: usize = 256 << 10;
/// Maximum time that a line waits for its batch to fill.
const MAX_BATCH_DELAY: Duration = Duration::from_secs(1);
/// Maximum time that the start of a pipe is waited for, once a part of it has arrived.
const MAX_PEEK_DELAY: Duration = Duration::from_millis(500);
/// Size at which a batch is sent even if it has fewer lines than requested.
pub(crate) const MAX_BATCH_BYTES: usize = 8 << 20;
/// Maximum size of the batches of a pipe that are held while a reader looks ahead.
const MAX_LOOK_AHEAD_BYTES: usize = 128 << 20;
/// Maximum size of the input that is held to find the end of one record.
const MAX_RECORD_BYTES: usize = 64 << 20;

/// Consecutive lines of the input.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TextBatch {
    pub(crate) text: Bytes,
    /// Number of records, excluding blank lines and comments.
    pub(crate) lines: u64,
    /// One-based number of the first line within the input. Newlines inside strings are counted.
    pub(crate) first_line: u64,
}

/// The start of an input.
pub(crate) struct Start {
    /// Its whole lines.
    pub(crate) lines: Vec<u8>,
    /// Whether the input ends here.
    pub(crate) is_eof: bool,
    /// Whether it has the requested size.
    pub(crate) is_full: bool,
}

/// Reader that splits one input into batches.
pub(crate) struct LineBatcher {
    /// Chunks from the reader thread. An empty chunk marks the end of the input.
    chunks: Receiver<io::Result<Vec<u8>>>,
    grammar: Grammar,
    max_lines: usize,
    /// Input that has not been returned yet. Always starts at a line boundary.
    buffer: BytesMut,
    /// The size of the previous batch, for which `buffer` is allocated at once.
    batch_bytes: usize,
    /// Batches before `buffer` that a reader has only looked at.
    upcoming: VecDeque<TextBatch>,
    /// The path of the input, if it can be read again.
    file: Option<PathBuf>,
    /// The encoding of `file`.
    encoding: Encoding,
    /// Offset of `buffer` in the input.
    offset: u64,
    is_eof: bool,
    next_line: u64,
    /// Number of lines buffered for the next batch, including a trailing partial line.
    buffered_lines: Arc<AtomicU64>,
}

impl LineBatcher {
    /// Starts reading `input`. `buffered_lines` is kept up to date with the number of lines that
    /// have been read but not yet returned in a batch.
    pub(crate) fn new(
        input: Box<dyn Read + Send>,
        grammar: Grammar,
        max_lines: usize,
        buffered_lines: Arc<AtomicU64>,
    ) -> LineBatcher {
        let (sender, chunks) = sync_channel(0);
        // The thread is detached because it may block forever on a terminal or pipe.
        std::thread::spawn(move || read_chunks(input, &sender));
        LineBatcher {
            chunks,
            grammar,
            max_lines,
            buffer: BytesMut::new(),
            batch_bytes: 0,
            upcoming: VecDeque::new(),
            file: None,
            encoding: Encoding::default(),
            offset: 0,
            is_eof: false,
            next_line: 1,
            buffered_lines,
        }
    }

    /// Sets the path from which [`look_ahead`](Self::look_ahead) reads the input again.
    pub(crate) fn with_file(self, file: Option<PathBuf>, encoding: Encoding) -> LineBatcher {
        LineBatcher {
            file,
            encoding,
            ..self
        }
    }

    /// Returns about `max_bytes` of the input without consuming them, or less if a pipe is slow.
    /// Each call waits for more input than the previous one returned.
    pub(crate) fn peek(&mut self, max_bytes: usize) -> io::Result<Start> {
        let mut deadline = None;
        while !self.is_eof
            && self.buffer.len() < max_bytes
            && let Some(chunk) = self.next_chunk(deadline)?
        {
            self.is_eof = chunk.is_empty();
            self.buffer.extend_from_slice(&chunk);
            if self.file.is_none() {
                deadline.get_or_insert_with(|| Instant::now() + MAX_PEEK_DELAY);
            }
        }

        let whole_lines = memchr::memrchr(b'\n', &self.buffer).map_or(0, |newline| newline + 1);
        let end = if self.is_eof {
            self.buffer.len()
        } else {
            whole_lines
        };
        Ok(Start {
            lines: self.buffer[..end].to_vec(),
            is_eof: self.is_eof,
            is_full: self.buffer.len() >= max_bytes,
        })
    }

    /// Splits the rest of the input by `grammar`.
    pub(crate) fn set_grammar(&mut self, grammar: Grammar) {
        self.grammar = grammar;
    }

    /// Fails if a record that starts within the first `bytes` that have been peeked at is too long.
    pub(crate) fn check_records(&mut self, bytes: usize) -> io::Result<()> {
        let mut start = 0;
        while start < bytes {
            let line = self.wait_for_line(start)?;
            self.check_length(start, &line)?;
            start += line.length;
        }
        Ok(())
    }

    /// Skips `bytes` of whole lines that have been peeked at.
    pub(crate) fn skip(&mut self, bytes: usize) {
        self.take_prefix(bytes);
    }

    /// Passes the following batches to `is_enough` until it returns true, without consuming them.
    /// A file is read to its end if necessary, and a pipe up to a limit. Returns whether it has
    /// stopped at that limit.
    pub(crate) fn look_ahead(
        &mut self,
        mut is_enough: impl FnMut(&TextBatch) -> bool,
    ) -> io::Result<bool> {
        if let Some(input) = self.reopen_at(self.offset)? {
            let mut batches = LineBatcher::new(input, self.grammar, self.max_lines, Arc::default())
                .with_file(self.file.clone(), self.encoding);
            batches.offset = self.offset;
            batches.next_line = self.next_line;
            while batches
                .read_batch()?
                .is_some_and(|batch| !is_enough(&batch))
            {}
            return Ok(false);
        }

        let mut bytes = 0;
        for index in 0.. {
            if index == self.upcoming.len() {
                let Some(batch) = self.read_batch()? else {
                    break;
                };
                self.upcoming.push_back(batch);
            }
            let batch = &self.upcoming[index];
            bytes += batch.text.len() + size_of::<TextBatch>();
            if is_enough(batch) {
                break;
            } else if bytes > MAX_LOOK_AHEAD_BYTES {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Blocks until the next batch is available, which may have only comments. Returns `None` at
    /// the end of the input.
    pub(crate) fn next_batch(&mut self) -> io::Result<Option<TextBatch>> {
        match self.upcoming.pop_front() {
            Some(batch) => Ok(Some(batch)),
            None => self.read_batch(),
        }
    }

    fn read_batch(&mut self) -> io::Result<Option<TextBatch>> {
        let mut deadline = None;
        let mut end = 0;
        let mut lines = 0;
        let mut is_cut = false;
        let is_line_protocol = self.grammar == Grammar::LineProtocol;

        loop {
            while lines < self.max_lines as u64 && end < MAX_BATCH_BYTES && !is_cut {
                let line = match self.grammar.first_line(&self.buffer[end..], self.is_eof) {
                    Some(line) => line,
                    None if self.buffer.len() - end > MAX_LINE_BYTES => self.wait_for_line(end)?,
                    None => break,
                };
                self.check_length(end, &line)?;
                let text = &self.buffer[end..end + line.length];
                if is_line_protocol && end > 0 && Directive::parse(text).is_some() {
                    is_cut = true;
                    break;
                }
                lines += u64::from(self.grammar.is_record(text));
                end += line.length;
                is_cut = is_line_protocol && line.is_unterminated;
            }
            if lines == self.max_lines as u64 || end >= MAX_BATCH_BYTES || is_cut || self.is_eof {
                break;
            }

            let partial = u64::from(self.grammar.is_record(&self.buffer[end..]));
            self.buffered_lines.store(lines + partial, Relaxed);
            if lines > 0 && deadline.is_none() {
                deadline = Some(Instant::now() + MAX_BATCH_DELAY);
            }

            let Some(chunk) = self.next_chunk(deadline)? else {
                break;
            };
            self.is_eof = chunk.is_empty();
            // Only a full chunk suggests that the rest of a batch follows.
            if chunk.len() == READ_CHUNK_BYTES {
                let missing = self.batch_bytes.saturating_sub(self.buffer.len());
                self.buffer.reserve(missing + READ_CHUNK_BYTES);
            }
            self.buffer.extend_from_slice(&chunk);
        }

        self.buffered_lines.store(0, Relaxed);
        let first_line = self.next_line;
        let text = self.take_prefix(end);
        self.batch_bytes = end;
        Ok((end > 0).then_some(TextBatch {
            text,
            lines,
            first_line,
        }))
    }

    /// Reads until the line that starts at `start` in the buffer has an end, and returns it.
    fn wait_for_line(&mut self, start: usize) -> io::Result<LineExtent> {
        loop {
            let text = &self.buffer[start..];
            if let Some(line) = self.grammar.first_line(text, self.is_eof) {
                return Ok(line);
            }
            if text.len() >= MAX_RECORD_BYTES {
                return match self.grammar.first_line(text, true) {
                    Some(line) if line.length < text.len() && self.has_no_later_quote()? => {
                        Ok(line)
                    }
                    _ => Err(self.too_long(start)),
                };
            }

            // Each search starts over, so only doubling keeps their total time linear.
            let wanted = start + (2 * text.len()).clamp(1, MAX_RECORD_BYTES);
            while !self.is_eof
                && self.buffer.len() < wanted
                && let Some(chunk) = self.next_chunk(None)?
            {
                self.is_eof = chunk.is_empty();
                self.buffer.extend_from_slice(&chunk);
            }
        }
    }

    /// Returns whether the input is a file that has no quote after the buffer. An open quote is then
    /// a stray one.
    fn has_no_later_quote(&self) -> io::Result<bool> {
        let Some(rest) = self.reopen_at(self.offset + self.buffer.len() as u64)? else {
            return Ok(false);
        };
        // The added byte remains after any quote, even one that ends the file.
        let mut rest = BufReader::new(rest.chain(&b"."[..]));
        rest.skip_until(b'"')?;
        Ok(rest.fill_buf()?.is_empty())
    }

    /// Fails if `line` is CSV that no server would accept. In the other formats, the server rejects
    /// only that line.
    fn check_length(&self, start: usize, line: &LineExtent) -> io::Result<()> {
        if line.length > MAX_LINE_BYTES && matches!(self.grammar, Grammar::Csv { .. }) {
            return Err(self.too_long(start));
        }
        Ok(())
    }

    /// Returns the error for the record that starts at `start` in the buffer.
    fn too_long(&self, start: usize) -> io::Error {
        let line =
            self.next_line + memchr::memchr_iter(b'\n', &self.buffer[..start]).count() as u64;
        io::Error::other(format!(
            "the record in line {line} is longer than the limit of {} MiB: shorten it, or remove its \
             quote if that is a stray one",
            MAX_LINE_BYTES >> 20
        ))
    }

    /// Returns the input from `offset` on, if it is a file.
    fn reopen_at(&self, offset: u64) -> io::Result<Option<text::Stream>> {
        let Some(path) = &self.file else {
            return Ok(None);
        };
        let mut input = text::open(Box::new(File::open(path)?), self.encoding)?.stream;
        io::copy(&mut input.by_ref().take(offset), &mut io::sink())?;
        Ok(Some(input))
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
        let text = self.buffer.split_to(end).freeze();
        self.next_line += memchr::memchr_iter(b'\n', &text).count() as u64;
        self.offset += end as u64;
        text
    }
}

/// Sends the input in chunks until it ends or the receiver is dropped.
fn read_chunks(mut input: Box<dyn Read + Send>, chunks: &SyncSender<io::Result<Vec<u8>>>) {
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

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn batch(text: &str, lines: u64, first_line: u64) -> TextBatch {
        TextBatch {
            text: Bytes::copy_from_slice(text.as_bytes()),
            lines,
            first_line,
        }
    }

    fn batches(text: &str, max_lines: usize) -> Vec<TextBatch> {
        let mut batches = LineBatcher::new(
            Box::new(io::Cursor::new(text.as_bytes().to_vec())),
            Grammar::LineProtocol,
            max_lines,
            Arc::default(),
        );
        std::iter::from_fn(|| batches.next_batch().unwrap())
            .filter(|b| b.lines > 0)
            .collect()
    }

    #[test]
    fn batches_end_at_line_boundaries_without_losing_bytes() {
        let text = "a v=1 1\n# note\n\nb v=2 2\nc v=3 3";
        let actual = batches(text, 2);
        assert_eq!(
            actual,
            [
                batch("a v=1 1\n# note\n\nb v=2 2\n", 2, 1),
                batch("c v=3 3", 1, 5)
            ]
        );
        assert_eq!(batches("", 2), []);
        assert_eq!(batches("\n# only notes\n", 2), []);
    }

    #[test]
    fn complete_lines_are_flushed_when_input_pauses() {
        let (reader, mut writer) = io::pipe().unwrap();
        let mut batches = LineBatcher::new(
            Box::new(reader),
            Grammar::LineProtocol,
            5_000,
            Arc::default(),
        );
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
            let lines: Vec<Bytes> = batches(&two, 1).into_iter().map(|b| b.text).collect();
            assert_eq!(lines, [line, "z v=1\n"]);
        }
    }

    #[test]
    fn last_line_may_have_quoted_newlines_and_no_trailing_newline() {
        for text in ["m s=\"a\nx v=666 1\n\" 49", "m s=\"a\nx v=666 1\n\""] {
            assert_eq!(batches(text, 5_000), [batch(text, 1, 1)]);
        }
    }

    #[test]
    fn backslash_does_not_escape_a_backslash() {
        let text = "m,t=C:\\\\ b s=\"a\nx v=666 1\n\" 49\nz v=1\n";
        let lines: Vec<Bytes> = batches(text, 1).into_iter().map(|b| b.text).collect();
        assert_eq!(lines.len(), 2, "{lines:?}");
    }

    #[test]
    fn stray_quote_does_not_consume_the_file() {
        let mut text = "a s=\"unfinished\n".to_owned();
        for _ in 0..300_000 {
            text.push_str("b,device_id=x v=1.25 1780000000000000000\n");
        }
        let actual = batches(&text, 5_000);
        assert_eq!(actual.iter().map(|b| b.lines).sum::<u64>(), 300_001);
        assert_eq!(
            actual.iter().map(|b| b.text.len()).sum::<usize>(),
            text.len()
        );
        assert!(actual.len() > 10);
    }

    #[test]
    fn oversized_line_is_sent_unsplit() {
        let long = format!("a s={} 1\n", "x".repeat(3 * MAX_LINE_BYTES / 2));
        let lines: Vec<Bytes> = batches(&format!("{long}b v=1\n"), 1)
            .into_iter()
            .map(|b| b.text)
            .collect();
        assert!(
            lines == [long.as_str(), "b v=1\n"],
            "{:?}",
            lines.iter().map(Bytes::len).collect::<Vec<_>>()
        );
    }

    #[test]
    fn unterminated_string_ends_its_batch() {
        let actual = batches("a v=1 1\nb s=\"x 2\nc v=3 3\nd v=4 4\n", 5_000);
        assert_eq!(
            actual,
            [
                batch("a v=1 1\nb s=\"x 2\n", 2, 1),
                batch("c v=3 3\nd v=4 4\n", 2, 3)
            ]
        );
    }

    #[test]
    fn directive_starts_a_batch_unless_it_is_inside_a_string() {
        let first = "a s=\"\n# DDL\n\" 1\n";
        let second = "# CONTEXT-DATABASE:two\nb v=2 2\n";
        assert_eq!(
            batches(&format!("{first}{second}"), 5_000),
            [batch(first, 1, 1), batch(second, 1, 4)]
        );
    }

    #[test]
    fn line_numbers_continue_across_batches() {
        let firsts: Vec<u64> = batches("a s=\"1\n2\"\nb v=1\n\n\nc v=1\n", 1)
            .into_iter()
            .map(|b| b.first_line)
            .collect();
        assert_eq!(firsts, [1, 3, 4]);
    }
}
