//! Memory-mapped WAL segment files.
//!
//! Appends are stored through a shared memory map and made durable by `fdatasync`. Reads use
//! `pread`, which sees the same page cache. This is the only module of the crate that uses
//! `unsafe`. Decision 0020 has the measurements behind each step.
//!
//! # I/O errors and SIGBUS
//!
//! A store through a map cannot return an error; the kernel raises SIGBUS instead. Three measures
//! turn these faults into error values:
//!
//! - A segment is zero-filled and synced before use, so a full disk fails its creation.
//! - Each range is populated (`MADV_POPULATE_WRITE`) before it is stored to. That call fails where
//!   the store would have raised SIGBUS.
//! - Nothing reads through the map, so a bad sector fails a `pread`.
//!
//! SIGBUS remains possible if a page is written back or evicted between the populate and the store
//! and cannot be faulted in again, and on kernels older than Linux 5.14, which cannot populate. It
//! ends the process before the append returns, so the record is never acknowledged.

#![allow(
    unsafe_code,
    reason = "mapping a file, unmapping its pages and calling libc are unsafe operations"
)]

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use memmap2::{Advice, MmapMut, MmapOptions, UncheckedAdvice};
use parking_lot::Mutex;
use rustix::fs::{Advice as FileAdvice, FallocateFlags};
use rustix::io::Errno;

use super::{BLOCK_BYTES, Segment};

/// Zero-filling syncs at this interval, so that it does not delay the syncs of active logs.
const ZERO_FILL_SYNC_BYTES: u64 = 2 << 20;
/// Minimum span of mapped pages that is unmapped before a sync. For a shorter span, the extra
/// system call costs more than the TLB flushes that it saves.
const UNMAP_MIN_BYTES: usize = 32 << 10;
/// Distance ahead of the last store up to which pages are requested from the disk.
const PREFETCH_BYTES: usize = 1 << 20;
/// Size of one prefetch request. The kernel truncates requests to the device's readahead size,
/// which is 128 KiB by default.
const PREFETCH_STEP_BYTES: usize = 128 << 10;

/// A memory-mapped file of fixed length without holes.
#[derive(Debug)]
pub(super) struct MappedSegment {
    file: File,
    len: u64,
    /// Never held during `fdatasync`, so appends continue while a sync is in progress.
    mapping: Mutex<Mapping>,
}

/// The memory map and the state of its pages. All ranges are byte offsets in the file.
#[derive(Debug)]
struct Mapping {
    map: MmapMut,
    /// Pages that were populated since the last sync and accept stores without a page fault.
    writable: Range<usize>,
    /// Covers every page that is present in the process's page tables.
    resident: Range<usize>,
    /// Pages that were most recently requested from the disk.
    prefetched: Range<usize>,
}

impl MappedSegment {
    /// Maps an existing file of `len` bytes that is open for reading and writing.
    pub(super) fn open(file: File, len: u64) -> io::Result<MappedSegment> {
        // A store dirties its whole folio, and the kernel's readahead creates folios of up to
        // 2 MiB. Disable it for both access paths; `prefetch` reads single pages instead.
        rustix::fs::fadvise(&file, 0, None, FileAdvice::Random)?;
        let map_len = usize::try_from(len).map_err(io::Error::other)?;
        // SAFETY: The data directory is locked against other servers, and the map is only written,
        // never read. A change to the file by another program therefore cannot invalidate a value
        // that this process relies on.
        let map = unsafe { MmapOptions::new().len(map_len).map_mut(&file)? };
        map.advise(Advice::Random)?;
        let mapping = Mapping {
            map,
            writable: 0..0,
            resident: 0..0,
            prefetched: 0..0,
        };
        Ok(MappedSegment {
            file,
            len,
            mapping: Mutex::new(mapping),
        })
    }

    /// Durably fills an empty file with `len` zero bytes and maps it.
    pub(super) fn create(file: File, len: u64) -> io::Result<MappedSegment> {
        // Preallocation keeps the file contiguous and detects a full disk early. It is optional,
        // because the writes below allocate the blocks in any case.
        match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, len) {
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
            Err(error) => return Err(error.into()),
        }
        // The size of these writes sets the folio size, and so the bytes written per small append.
        let zeros = [0; BLOCK_BYTES];
        for offset in (0..len).step_by(BLOCK_BYTES) {
            if offset > 0 && offset.is_multiple_of(ZERO_FILL_SYNC_BYTES) {
                file.sync_data()?;
            }
            file.write_all_at(
                &zeros[..(len - offset).min(BLOCK_BYTES as u64) as usize],
                offset,
            )?;
        }
        file.sync_all()?;
        MappedSegment::open(file, len)
    }

    /// Returns the range of `len` bytes at `offset`, or an error if it exceeds the segment.
    fn checked_range(&self, offset: u64, len: u64) -> io::Result<Range<usize>> {
        match offset.checked_add(len) {
            Some(end) if end <= self.len => Ok(offset as usize..end as usize),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("range of {len} bytes at offset {offset} is outside the segment"),
            )),
        }
    }
}

impl Segment for MappedSegment {
    fn len(&self) -> u64 {
        self.len
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let range = self.checked_range(offset, bytes.len() as u64)?;
        let mut mapping = self.mapping.lock();
        mapping.prefetch(&self.file, &range);
        mapping.populate(&range)?;
        mapping.map[range].copy_from_slice(bytes);
        Ok(())
    }

    fn start_writeback(&self) -> io::Result<()> {
        self.mapping.lock().prepare_sync()?;
        // SAFETY: The call takes no pointers, and `file` keeps the descriptor open.
        let status = unsafe {
            libc::sync_file_range(self.file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE)
        };
        if status == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        match Errno::from_io_error(&error) {
            // Some sandboxes lack the call. The sync then writes the pages.
            Some(Errno::NOSYS | Errno::OPNOTSUPP | Errno::INVAL | Errno::PERM) => Ok(()),
            _ => Err(error),
        }
    }

    /// Syncs every store so far, including those outside the range.
    fn sync(&self, offset: u64, len: u64) -> io::Result<()> {
        if self.checked_range(offset, len)?.is_empty() {
            return Ok(());
        }
        self.mapping.lock().prepare_sync()?;
        let result = self.file.sync_data();
        // Writeback may also have write-protected pages that were populated during the sync.
        self.mapping.lock().writable = 0..0;
        result
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.checked_range(offset, buf.len() as u64)?;
        self.file.read_exact_at(buf, offset)
    }
}

impl Mapping {
    /// Starts asynchronous reads of the pages in and after `range` that are not cached.
    ///
    /// A store needs its page in memory. Without this, appends to a reopened or evicted segment
    /// would wait for the disk once per page.
    fn prefetch(&mut self, file: &File, range: &Range<usize>) {
        if !(self.prefetched.start..=self.prefetched.end).contains(&range.start) {
            self.prefetched.end = range.start - range.start % PREFETCH_STEP_BYTES;
        }
        self.prefetched.start = range.start;
        while self.prefetched.end < (range.end + PREFETCH_BYTES).min(self.map.len()) {
            let step = NonZeroU64::new(PREFETCH_STEP_BYTES as u64);
            // This is only a hint. If a page cannot be read, `populate` returns the error.
            let _ =
                rustix::fs::fadvise(file, self.prefetched.end as u64, step, FileAdvice::WillNeed);
            self.prefetched.end += PREFETCH_STEP_BYTES;
        }
    }

    /// Makes the pages of `range` writable with one system call instead of one fault per page.
    fn populate(&mut self, range: &Range<usize>) -> io::Result<()> {
        if range.is_empty()
            || (self.writable.start <= range.start && range.end <= self.writable.end)
        {
            return Ok(());
        }

        let pages = range.start - range.start % BLOCK_BYTES
            ..range.end.next_multiple_of(BLOCK_BYTES).min(self.map.len());
        if let Err(error) = self
            .map
            .advise_range(Advice::PopulateWrite, pages.start, pages.len())
        {
            match Errno::from_io_error(&error) {
                // The kernel is older than Linux 5.14. The store faults the pages in.
                Some(Errno::INVAL | Errno::NOSYS) => {}
                Some(Errno::FAULT) => {
                    return Err(io::Error::other(
                        "mapped page is not writable: the disk is full or failing, or the file \
                         was truncated",
                    ));
                }
                _ => return Err(error),
            }
        }

        self.resident = if self.resident.is_empty() {
            pages.clone()
        } else {
            self.resident.start.min(pages.start)..self.resident.end.max(pages.end)
        };
        self.writable = pages;
        Ok(())
    }

    /// Unmaps the resident pages with one TLB flush, where writeback would need one per page.
    ///
    /// This also keeps the WAL out of the process's resident set size.
    fn prepare_sync(&mut self) -> io::Result<()> {
        self.writable = 0..0;
        if self.resident.len() < UNMAP_MIN_BYTES {
            return Ok(());
        }
        let pages = std::mem::take(&mut self.resident);
        // SAFETY: On a shared file mapping, `MADV_DONTNEED` does not change the contents: dirty
        // pages stay dirty in the page cache. `&mut self` excludes other references into the map.
        unsafe {
            self.map
                .unchecked_advise_range(UncheckedAdvice::DontNeed, pages.start, pages.len())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use proptest::prelude::*;
    use tempfile::NamedTempFile;

    use super::*;

    fn segment(len: usize) -> (MappedSegment, NamedTempFile) {
        let file = NamedTempFile::new().unwrap();
        (
            MappedSegment::create(file.reopen().unwrap(), len as u64).unwrap(),
            file,
        )
    }

    fn read(segment: &MappedSegment, start: usize, end: usize) -> Vec<u8> {
        let mut bytes = vec![0xee; end - start];
        segment.read(start as u64, &mut bytes).unwrap();
        bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn stores_are_readable_at_once_and_survive_syncs(
            len in prop::sample::select(vec![32 * BLOCK_BYTES, 100_001]),
            steps in prop::collection::vec(
                (0..7, prop_oneof![0..20_000usize, Just(BLOCK_BYTES)]),
                1..40,
            ),
        ) {
            let ((segment, file), mut expected, mut end) = (segment(len), vec![0; len], 0usize);
            for (number, (step, bytes)) in steps.into_iter().enumerate() {
                match step {
                    0 => end = end.saturating_sub(bytes),
                    1 => segment.sync(0, end as u64).unwrap(),
                    2 => segment.start_writeback().unwrap(),
                    _ => {
                        let range = end..(end + bytes).min(len);
                        range.clone().for_each(|i| expected[i] = (i % 251 + number) as u8);
                        segment.write_at(end as u64, &expected[range.clone()]).unwrap();
                        end = range.end;
                    }
                }
                prop_assert!(read(&segment, 0, len) == expected);
            }
            drop(segment);
            prop_assert!(std::fs::read(&file).unwrap() == expected);
        }
    }

    #[test]
    fn stores_syncs_and_reads_run_concurrently() {
        let bytes: Vec<u8> = (0..1usize << 20).map(|i| (i % 251) as u8 + 1).collect();
        let (segment, file) = segment(bytes.len());
        let stored = AtomicUsize::new(0);
        let ends = || {
            std::iter::repeat_with(|| stored.load(Ordering::Acquire))
                .take_while(|end| *end < bytes.len())
        };
        std::thread::scope(|threads| {
            threads.spawn(|| ends().for_each(|end| segment.sync(0, end as u64).unwrap()));
            threads.spawn(|| {
                for end in ends() {
                    let tail = read(&segment, end.saturating_sub(9_000), end);
                    assert!(bytes[..end].ends_with(&tail));
                }
            });
            for chunk in bytes.chunks(7) {
                segment
                    .write_at(stored.load(Ordering::Relaxed) as u64, chunk)
                    .unwrap();
                stored.fetch_add(chunk.len(), Ordering::Release);
            }
        });
        segment.sync(0, segment.len()).unwrap();
        // Read from the device, to show that no store was lost when its page was unmapped.
        drop(segment);
        rustix::fs::fadvise(file.as_file(), 0, None, FileAdvice::DontNeed).unwrap();
        assert!(std::fs::read(&file).unwrap() == bytes);
    }

    #[test]
    fn store_to_a_page_without_backing_is_an_error_instead_of_sigbus() {
        let (segment, file) = segment(4 * BLOCK_BYTES);
        if segment
            .mapping
            .lock()
            .map
            .advise_range(Advice::PopulateWrite, 0, 1)
            .is_err()
        {
            report_skipped("this kernel does not support MADV_POPULATE_WRITE");
            return;
        }
        file.as_file().set_len(BLOCK_BYTES as u64).unwrap();
        segment.write_at(0, b"backed").unwrap();
        assert!(
            segment
                .write_at(2 * BLOCK_BYTES as u64, b"not backed")
                .is_err()
        );
        assert!(segment.read(2 * BLOCK_BYTES as u64, &mut [0; 8]).is_err());
    }

    /// Returns the bytes of page cache that the calling thread has dirtied, if the kernel counts
    /// them.
    fn dirtied_bytes() -> Option<u64> {
        let stats = std::fs::read_to_string("/proc/thread-self/io").ok()?;
        stats
            .lines()
            .find_map(|line| line.strip_prefix("write_bytes: "))?
            .parse()
            .ok()
    }

    #[test]
    fn small_append_dirties_only_its_own_page_in_new_and_reopened_segments() {
        const LEN: usize = 4 << 20;
        const APPENDS: u64 = 32;
        let bytes_per_append = |segment: MappedSegment| {
            let before = dirtied_bytes()?;
            for offset in (0..APPENDS).map(|i| i * (LEN as u64 / APPENDS)) {
                segment.write_at(offset, &[1; 200]).unwrap();
                segment.sync(offset, 200).unwrap();
            }
            Some((dirtied_bytes()? - before) / APPENDS)
        };
        let (new, file) = segment(LEN);
        let Some(in_new) = bytes_per_append(new).filter(|bytes| *bytes > 0) else {
            report_skipped("no I/O accounting for the temporary directory");
            return;
        };
        rustix::fs::fadvise(file.as_file(), 0, None, FileAdvice::DontNeed).unwrap();
        let reopened = MappedSegment::open(file.reopen().unwrap(), LEN as u64).unwrap();
        for offset in (0..LEN).step_by(LEN / 16) {
            read(&reopened, offset, offset + LEN / 16);
        }
        let in_reopened = bytes_per_append(reopened).unwrap();
        // A file system without a journal also charges the inode's block to this thread.
        let limit = 2 * BLOCK_BYTES as u64;
        assert!(
            in_new <= limit && in_reopened <= limit,
            "{in_new} and {in_reopened} bytes"
        );
    }

    /// Bypasses the test harness, which hides what a passing test prints with `eprintln!`.
    fn report_skipped(reason: &str) {
        let line = format!("\nSKIPPED: {reason}\n");
        std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).unwrap();
    }
}
