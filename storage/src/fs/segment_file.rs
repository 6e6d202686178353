//! A segment of the log as a file of this machine: what is stored waits in memory, and a sync is one `pwrite` past the page cache and an
//! `fdatasync`.
//!
//! It promises what [`Segment`] promises. Every byte of the file was *written* as zero and synced before it is used, so a
//! store never asks for a block (a full disk is an error at creation), and a sync never has a journal to wait for.
//!
//! Whole blocks are written: the last one again with each sync until it is full, as the page cache would. Nothing is written by a read
//! or when it is dropped, for the file may be another log's by then. Why neither a map nor the page cache: `docs/decisions/0004`, `0016`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::Errno;

use super::aligned_buffer::Blocks;
use super::{BLOCK_BYTES, MAX_WAITING_BYTES, Segment};

/// Zeros that are written at once: the syncs of logs, which writers wait for, come between.
const ZEROS_BYTES: usize = 256 << 10;
/// Zeros that are synced at once, for the same reason.
const SYNCED_ZEROS_BYTES: u64 = 2 << 20;

/// A file of fixed length without holes.
#[derive(Debug)]
pub(super) struct LogFile {
    file: File,
    len: u64,
    /// Held, and taken before `end`, while bytes are neither there nor in the file. Tells why some never arrived.
    writing: Mutex<Option<io::Error>>,
    end: Mutex<End>,
}

/// What was stored last, from the beginning of a block on.
#[derive(Debug, Default)]
struct End {
    start: u64,
    bytes: Blocks,
    /// Whether the file lacks some of it.
    is_waiting: bool,
}

impl LogFile {
    /// Takes a file of this length. It goes through the page cache where that is no whole number of blocks, or its file system can do no other.
    pub(super) fn new(file: File, len: u64) -> io::Result<LogFile> {
        let has_such_blocks = rustix::fs::fstatvfs(&file)?.f_bsize <= BLOCK_BYTES as u64;
        if has_such_blocks
            && len.is_multiple_of(BLOCK_BYTES as u64)
            && let Err(error) = rustix::fs::fcntl_setfl(&file, OFlags::DIRECT)
        {
            tracing::debug!(%error, "a segment is written through the page cache");
        }
        Ok(LogFile {
            file,
            len,
            writing: Mutex::default(),
            end: Mutex::default(),
        })
    }

    /// Takes an empty file and fills it with so many zeros, durably.
    pub(super) fn zeroed(file: File, len: u64) -> io::Result<LogFile> {
        // Asks for the blocks at once: in one piece on the disk, and refused before anything is written when there is no
        // room. Not every file system can; the zeros below count.
        match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, len) {
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
            Err(e) => return Err(e.into()),
        }
        let (new, zeros) = (LogFile::new(file, len)?, Blocks::zeros(ZEROS_BYTES));
        for at in (0..len).step_by(ZEROS_BYTES) {
            if at > 0 && at.is_multiple_of(SYNCED_ZEROS_BYTES) {
                new.file.sync_data()?;
            }
            new.file
                .write_all_at(&zeros[..(len - at).min(ZEROS_BYTES as u64) as usize], at)?;
        }
        new.file.sync_all()?;
        Ok(new)
    }

    fn check(&self, offset: u64, len: u64) -> io::Result<()> {
        match offset.checked_add(len) {
            Some(end) if end <= self.len => Ok(()),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{len} bytes at {offset} are outside the segment"),
            )),
        }
    }

    /// So many bytes from the beginning of a block on, and those up to the end of their last block or of the file.
    fn in_whole_blocks(&self, start: u64, bytes: usize) -> usize {
        (bytes.next_multiple_of(BLOCK_BYTES) as u64).min(self.len - start) as usize
    }

    /// Gives the file what waits. More may be stored meanwhile.
    fn write_waiting(&self) -> io::Result<()> {
        let mut failure = self.writing.lock();
        still_whole(&failure)?;
        let Some(End {
            start, mut bytes, ..
        }) = self.end.lock().take_waiting()
        else {
            return Ok(());
        };
        bytes.pad_to(self.in_whole_blocks(start, bytes.len()));
        *failure = self.file.write_all_at(&bytes, start).err();
        still_whole(&failure)
    }

    /// Reads what the file has.
    fn read_written(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        if !buf.is_empty() {
            let (start, before) = block_of(offset);
            let mut blocks = Blocks::zeros(self.in_whole_blocks(start, before + buf.len()));
            self.file.read_exact_at(&mut blocks, start)?;
            buf.copy_from_slice(&blocks[before..][..buf.len()]);
        }
        Ok(())
    }
}

impl Segment for LogFile {
    fn len(&self) -> u64 {
        self.len
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.check(offset, bytes.len() as u64)?;
        let mut end = self.end.lock();
        if offset != end.offset() || end.bytes.len() >= MAX_WAITING_BYTES {
            drop(end);
            self.write_waiting()?;
            let (start, before) = block_of(offset);
            let mut kept = Blocks::zeros(before);
            self.read_written(start, &mut kept)?;
            end = self.end.lock();
            assert!(!end.is_waiting, "one stores at a time");
            (end.start, end.bytes) = (start, kept);
        }
        end.bytes.extend(bytes);
        end.is_waiting |= !bytes.is_empty();
        Ok(())
    }

    /// Syncs all that was stored.
    fn sync(&self, offset: u64, len: u64) -> io::Result<()> {
        self.check(offset, len)?;
        if len == 0 {
            return Ok(());
        }
        self.write_waiting()?;
        self.file.sync_data()
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.check(offset, buf.len() as u64)?;
        let (from, to) = {
            let failure = self.writing.lock();
            still_whole(&failure)?;
            let end = self.end.lock();
            let within = |at: u64| at.saturating_sub(offset).min(buf.len() as u64) as usize;
            let (from, to) = if end.is_waiting {
                (within(end.start), within(end.offset()))
            } else {
                (0, 0)
            };
            if from < to {
                buf[from..to].copy_from_slice(
                    &end.bytes[(offset + from as u64 - end.start) as usize..][..to - from],
                );
            }
            (from, to)
        };
        self.read_written(offset, &mut buf[..from])?;
        self.read_written(offset + to as u64, &mut buf[to..])
    }
}

impl End {
    /// Where it goes on.
    fn offset(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// All of it, if the file lacks some; what it has of its last block stays, too.
    fn take_waiting(&mut self) -> Option<End> {
        self.is_waiting.then(|| {
            let (start, before) = block_of(self.offset());
            let mut bytes = Blocks::default();
            bytes.extend(&self.bytes[self.bytes.len() - before..]);
            std::mem::replace(
                self,
                End {
                    start,
                    bytes,
                    is_waiting: false,
                },
            )
        })
    }
}

/// Where the block of an offset begins, and how many of its bytes are before that offset.
fn block_of(offset: u64) -> (u64, usize) {
    let before = offset % BLOCK_BYTES as u64;
    (offset - before, before as usize)
}

/// A write that failed is told to all who come later: a sync must not succeed because another has met the error.
fn still_whole(failure: &Option<io::Error>) -> io::Result<()> {
    failure.as_ref().map_or(Ok(()), |error| {
        Err(io::Error::new(error.kind(), error.to_string()))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use proptest::prelude::*;
    use tempfile::NamedTempFile;

    use super::*;

    fn segment(len: usize) -> (LogFile, NamedTempFile) {
        let file = NamedTempFile::new().unwrap();
        (
            LogFile::zeroed(file.reopen().unwrap(), len as u64).unwrap(),
            file,
        )
    }

    fn read(segment: &LogFile, start: usize, end: usize) -> Vec<u8> {
        let mut bytes = vec![0xee; end - start];
        segment.read(start as u64, &mut bytes).unwrap();
        bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Of the two lengths the second goes through the page cache.
        #[test]
        fn what_is_stored_is_read_at_once_and_is_in_the_file_after_a_sync(
            len in prop::sample::select(vec![8 * BLOCK_BYTES, 30_001]),
            steps in prop::collection::vec((0..6, prop_oneof![0..9_000usize, Just(BLOCK_BYTES)]), 1..40),
        ) {
            let ((segment, file), mut stored) = (segment(len), Vec::new());
            for (number, (step, bytes)) in steps.into_iter().enumerate() {
                let end = stored.len();
                match step {
                    0 => stored.truncate(end.saturating_sub(bytes)),
                    1 => {
                        segment.sync(0, end as u64).unwrap();
                        let found = std::fs::read(&file).unwrap();
                        prop_assert!(found.len() == len && found.starts_with(&stored));
                    }
                    _ => {
                        stored.extend((0..bytes.min(len - end)).map(|i| (i % 251 + number) as u8));
                        segment.write_at(end as u64, &stored[end..]).unwrap();
                    }
                }
                let cut = bytes.min(stored.len());
                prop_assert!([read(&segment, 0, cut), read(&segment, cut, len)].concat().starts_with(&stored));
            }
        }
    }

    #[test]
    fn one_stores_while_another_syncs_and_a_third_reads() {
        let bytes: Vec<u8> = (0..1usize << 20).map(|i| (i % 251) as u8 + 1).collect();
        let ((segment, file), stored) = (segment(bytes.len()), AtomicUsize::new(0));
        let ends = || {
            std::iter::repeat_with(|| stored.load(Ordering::Acquire))
                .take_while(|end| *end < bytes.len())
        };
        std::thread::scope(|threads| {
            threads.spawn(|| ends().for_each(|end| segment.sync(0, end as u64).unwrap()));
            threads.spawn(|| {
                ends().for_each(|end| {
                    assert!(bytes[..end].ends_with(&read(&segment, end.saturating_sub(9_000), end)))
                })
            });
            for piece in bytes.chunks(7) {
                segment
                    .write_at(stored.load(Ordering::Relaxed) as u64, piece)
                    .unwrap();
                stored.fetch_add(piece.len(), Ordering::Release);
            }
        });
        segment.sync(0, segment.len()).unwrap();
        assert!(std::fs::read(&file).unwrap() == bytes);
    }

    #[test]
    fn no_more_waits_than_the_bound_and_neither_a_read_nor_the_end_writes_it() {
        let (segment, file) = segment(MAX_WAITING_BYTES + BLOCK_BYTES);
        segment
            .write_at(0, &vec![1; MAX_WAITING_BYTES + 1])
            .unwrap();
        segment
            .write_at(MAX_WAITING_BYTES as u64 + 1, &[2])
            .unwrap();
        assert_eq!(
            read(&segment, MAX_WAITING_BYTES - 1, MAX_WAITING_BYTES + 2),
            [1, 1, 2]
        );
        drop(segment);
        assert_eq!(
            std::fs::read(&file).unwrap()[MAX_WAITING_BYTES - 1..][..3],
            [1, 1, 0]
        );
    }

    #[test]
    fn after_a_write_that_failed_no_sync_succeeds() {
        let (_, file) = segment(2 * BLOCK_BYTES);
        let read_only = LogFile::new(File::open(&file).unwrap(), 2 * BLOCK_BYTES as u64).unwrap();
        read_only.write_at(0, b"waits").unwrap();
        assert!(
            read_only
                .write_at(BLOCK_BYTES as u64, b"elsewhere")
                .is_err()
        );
        assert!(read_only.sync(0, 5).is_err());
        assert!(read_only.read(0, &mut [0; 5]).is_err());
    }
}
