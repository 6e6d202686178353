//! All `unsafe` code in this crate, behind safe wrappers: the mimalloc allocator with per-query
//! memory accounting, and calls of the C library.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::CStr;
use std::ptr;
use std::time::Duration;

use mimalloc::MiMalloc;
use query::accounting::{self, AccountId};

/// Global allocator: mimalloc with a tag (an [`AccountId`]) appended to each allocation, so that a
/// deallocation is credited to the query that allocated it.
#[derive(Debug)]
pub struct TrackingAllocator;

/// Returns the layout for `size` bytes plus a tag, or `None` on overflow.
#[inline]
fn layout_with_tag(size: usize, align: usize) -> Option<Layout> {
    Layout::from_size_align(size.checked_add(size_of::<AccountId>())?, align).ok()
}

/// Charges a new block of `size` bytes to the current query and writes its tag.
///
/// # Safety
/// `block` must be null, or valid for writes of `size` bytes plus a tag.
#[inline]
unsafe fn write_tag(block: *mut u8, size: usize) -> *mut u8 {
    if !block.is_null() {
        // SAFETY: the block has space for the tag, and no other code has access to it yet.
        unsafe {
            block
                .add(size)
                .cast::<AccountId>()
                .write_unaligned(accounting::record_alloc(size))
        };
    }
    block
}

/// Returns the tag of a block and its layout including the tag.
///
/// # Safety
/// `block` must have been allocated by this allocator with `layout`.
#[inline]
unsafe fn read_tag(block: *mut u8, layout: Layout) -> (AccountId, Layout) {
    // SAFETY: `write_tag` wrote the tag at this offset, and `layout_with_tag` succeeded for this
    // layout at allocation.
    unsafe {
        (
            block
                .add(layout.size())
                .cast::<AccountId>()
                .read_unaligned(),
            layout_with_tag(layout.size(), layout.align()).unwrap_unchecked(),
        )
    }
}

// SAFETY: every block is allocated by mimalloc with the requested alignment and extended by a tag,
// which lies beyond the bytes that the caller may access. The `accounting` functions neither
// allocate nor unwind.
unsafe impl GlobalAlloc for TrackingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(tagged_layout) = layout_with_tag(layout.size(), layout.align()) else {
            return ptr::null_mut();
        };
        // SAFETY: `tagged_layout` has a non-zero size and includes space for the tag.
        unsafe { write_tag(CachingAllocator.alloc(tagged_layout), layout.size()) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(tagged_layout) = layout_with_tag(layout.size(), layout.align()) else {
            return ptr::null_mut();
        };
        // SAFETY: as in `alloc`.
        unsafe { write_tag(CachingAllocator.alloc_zeroed(tagged_layout), layout.size()) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller passes a block from this allocator together with its layout.
        unsafe {
            let (tag, tagged_layout) = read_tag(block, layout);
            accounting::record_dealloc(tag, layout.size());
            CachingAllocator.dealloc(block, tagged_layout);
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let Some(new_layout) = layout_with_tag(size, layout.align()) else {
            return ptr::null_mut();
        };
        // SAFETY: as in `dealloc`. If reallocation fails, the old block and its tag are unchanged.
        unsafe {
            let (tag, tagged_layout) = read_tag(block, layout);
            let block = CachingAllocator.realloc(block, tagged_layout, new_layout.size());
            if !block.is_null() {
                accounting::record_dealloc(tag, layout.size());
            }
            write_tag(block, size)
        }
    }
}

/// Small blocks have a multiple of this size, and this alignment.
const CLASS_BYTES: usize = 16;
/// Number of sizes of small blocks.
const SIZE_CLASSES: usize = 32;
/// Number of freed blocks of each size that a thread keeps. Each can retain a page of mimalloc.
const BLOCKS_PER_CLASS: usize = 15;

/// mimalloc behind a cache of the small blocks that each thread has freed last, like glibc's tcache.
///
/// mimalloc hands out all other blocks of a page before it reuses a freed one. A scan evicts those
/// from the CPU's caches, so most allocations for a batch would miss them.
struct CachingAllocator;

/// The size of a small block. It is less than [`SIZE_CLASSES`].
#[derive(Clone, Copy)]
struct SizeClass(usize);

impl SizeClass {
    /// Returns the class of `layout`, if that is small.
    #[inline]
    fn of(layout: Layout) -> Option<SizeClass> {
        let class = layout.size().wrapping_sub(1) / CLASS_BYTES;
        (class < SIZE_CLASSES && layout.align() <= CLASS_BYTES).then_some(SizeClass(class))
    }

    /// Returns the layout with which mimalloc allocates all blocks of the class.
    #[inline]
    fn layout(self) -> Layout {
        // SAFETY: the alignment is a power of two, and the size is small.
        unsafe { Layout::from_size_align_unchecked((self.0 + 1) * CLASS_BYTES, CLASS_BYTES) }
    }
}

/// A stack of free blocks of one class.
struct FreeBlocks {
    len: Cell<usize>,
    blocks: [Cell<*mut u8>; BLOCKS_PER_CLASS],
}

impl FreeBlocks {
    const fn new() -> FreeBlocks {
        FreeBlocks {
            len: Cell::new(0),
            blocks: [const { Cell::new(ptr::null_mut()) }; BLOCKS_PER_CLASS],
        }
    }

    #[inline]
    fn pop(&self) -> Option<*mut u8> {
        let last = self.len.get().wrapping_sub(1);
        let block = self.blocks.get(last)?.get();
        self.len.set(last);
        Some(block)
    }

    /// Returns `false` if the stack is full.
    #[inline]
    fn try_push(&self, block: *mut u8) -> bool {
        let Some(free) = self.blocks.get(self.len.get()) else {
            return false;
        };
        free.set(block);
        self.len.set(self.len.get() + 1);
        true
    }
}

/// The free blocks of one thread, by class. They return to mimalloc when the thread ends.
struct BlockCache([FreeBlocks; SIZE_CLASSES]);

impl Drop for BlockCache {
    fn drop(&mut self) {
        for (class, blocks) in self.0.iter().enumerate() {
            while let Some(block) = blocks.pop() {
                // SAFETY: the cache owns the block, which has the layout of its class.
                unsafe { MiMalloc.dealloc(block, SizeClass(class).layout()) };
            }
        }
    }
}

thread_local! {
    /// The standard library registers the destructor without the global allocator.
    static BLOCK_CACHE: BlockCache =
        const { BlockCache([const { FreeBlocks::new() }; SIZE_CLASSES]) };
}

// SAFETY: mimalloc allocates and frees a small block with the layout of its class, which fits each
// layout of that class, and any other block with the caller's layout. A cached block is in one stack
// and has no other owner. Nothing unwinds.
unsafe impl GlobalAlloc for CachingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let mut layout = layout;
        if let Some(class) = SizeClass::of(layout) {
            if let Ok(Some(block)) = BLOCK_CACHE.try_with(|cache| cache.0[class.0].pop()) {
                return block;
            }
            layout = class.layout();
        }
        // SAFETY: the size is not zero.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the size is not zero, and a new block is valid for writes of that size.
        unsafe {
            if SizeClass::of(layout).is_none() {
                return MiMalloc.alloc_zeroed(layout);
            }
            let block = self.alloc(layout);
            if !block.is_null() {
                block.write_bytes(0, layout.size());
            }
            block
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let mut layout = layout;
        if let Some(class) = SizeClass::of(layout) {
            if let Ok(true) = BLOCK_CACHE.try_with(|cache| cache.0[class.0].try_push(block)) {
                return;
            }
            layout = class.layout();
        }
        // SAFETY: mimalloc has allocated the block with this layout.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller passes a block with its layout, and a size that is valid for its
        // alignment. A new block does not overlap it, and the copy is within both.
        unsafe {
            let new_layout = Layout::from_size_align_unchecked(size, layout.align());
            match (SizeClass::of(layout), SizeClass::of(new_layout)) {
                (None, None) => MiMalloc.realloc(block, layout, size),
                (Some(old), Some(new)) if old.0 == new.0 => block,
                _ => {
                    let moved = self.alloc(new_layout);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

/// The position of `mi_option_purge_delay` in mimalloc's `mi_option_t`. The bindings omit it.
const PURGE_DELAY_OPTION: libc::c_int = 15;
/// Time for which freed memory is kept for reuse, in milliseconds.
const PURGE_DELAY_MS: libc::c_long = 10_000;

unsafe extern "C" {
    fn mi_option_set_default(option: libc::c_int, value: libc::c_long);
    fn mi_collect(force: bool);
}

/// Sets whether the allocator keeps freed memory for ten seconds, or returns it immediately. The
/// environment variable `MIMALLOC_PURGE_DELAY` overrides the delay.
pub(super) fn set_keeps_freed_memory(keeps: bool) {
    // SAFETY: mimalloc is linked, and any thread may collect. The option is one aligned word, which
    // the other threads read again for each block that they free.
    unsafe {
        if keeps {
            mi_option_set_default(PURGE_DELAY_OPTION, PURGE_DELAY_MS);
        } else {
            // Without a delay, mimalloc no longer looks for memory that it has kept.
            mi_option_set_default(PURGE_DELAY_OPTION, 1);
            mi_collect(true);
            mi_option_set_default(PURGE_DELAY_OPTION, 0);
        }
    }
}

/// Disables transparent huge pages for this process and its children. Has no effect on kernels
/// without this option.
///
/// Batches are allocated and freed by the megabyte, and a huge page is zeroed entirely on first
/// touch. With huge pages, zeroing took a fifth of the CPU time of cluster nodes and a tenth of
/// that of a standalone node, and memory usage was a fifth higher.
#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub fn disable_huge_pages() {
    let unused: libc::c_ulong = 0;
    // Call libc directly: the safe wrapper crates would change the enabled features of half of the
    // dependencies.
    // SAFETY: this prctl(2) option takes one integer and three arguments that must be 0. It does
    // not access process memory.
    let _ = unsafe {
        libc::prctl(
            libc::PR_SET_THP_DISABLE,
            1 as libc::c_ulong,
            unused,
            unused,
            unused,
        )
    };
}

/// Does nothing, because only Linux has this option.
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
pub fn disable_huge_pages() {}

/// Returns the hostname, or `None` if it is unavailable or not UTF-8.
pub(super) fn hostname() -> Option<String> {
    let mut buffer = [0u8; 256];
    // SAFETY: the call writes at most `buffer.len()` bytes.
    if unsafe { libc::gethostname(buffer.as_mut_ptr().cast(), buffer.len()) } != 0 {
        return None;
    }
    let name = CStr::from_bytes_until_nul(&buffer).ok()?;
    name.to_str().ok().map(str::to_owned)
}

/// Returns the size of the physical memory in bytes, or `None` if it is unavailable.
pub(super) fn physical_memory_bytes() -> Option<u64> {
    // SAFETY: the call takes no pointers.
    let sysconf = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    sysconf(libc::_SC_PHYS_PAGES)?.checked_mul(sysconf(libc::_SC_PAGESIZE)?)
}

/// Returns the user and system CPU time of all threads, including those that have exited.
pub(crate) fn process_cpu_time() -> Option<Duration> {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call writes only to `time`.
    if unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) } != 0 {
        return None;
    }
    Some(Duration::new(
        time.tv_sec.try_into().ok()?,
        time.tv_nsec.try_into().ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn realloc_preserves_alignment_and_contents() {
        for align in [1, 8, 16, 64, 4_096] {
            let mut layout = Layout::from_size_align(3, align).unwrap();
            // SAFETY: the block is always passed with its current layout and accessed within its
            // bounds.
            unsafe {
                let mut block = TrackingAllocator.alloc_zeroed(layout);
                let mut filled_with = 0;
                for size in [5, 64, 508, 509, 65_536, 3 << 20, 61, 1] {
                    let preserved = size.min(layout.size());
                    block = TrackingAllocator.realloc(block, layout, size);
                    layout = Layout::from_size_align(size, align).unwrap();
                    assert_eq!(block.addr() % align, 0);
                    assert!(
                        std::slice::from_raw_parts(block, preserved)
                            .iter()
                            .all(|byte| *byte == filled_with)
                    );
                    filled_with += 1;
                    block.write_bytes(filled_with, size);
                    assert_eq!(read_tag(block, layout).0, accounting::record_alloc(0));
                }
                assert!(
                    TrackingAllocator
                        .realloc(block, layout, isize::MAX.cast_unsigned() + 1 - align)
                        .is_null()
                );
                TrackingAllocator.dealloc(block, layout);
            }
        }
    }

    #[test]
    fn small_blocks_are_reused_last_in_first_out_and_only_once() {
        let freed = Layout::from_size_align(33, 1).unwrap();
        let reused = Layout::from_size_align(48, 16).unwrap();
        let mut blocks = [ptr::null_mut::<u8>(); 2 * BLOCKS_PER_CLASS];
        // SAFETY: each block is accessed within its bounds, and freed once with its layout.
        unsafe {
            blocks.fill_with(|| CachingAllocator.alloc(freed));
            for block in blocks {
                block.write_bytes(7, freed.size());
                CachingAllocator.dealloc(block, freed);
            }
            let last_cached = blocks[BLOCKS_PER_CLASS - 1];

            blocks.fill_with(|| CachingAllocator.alloc_zeroed(reused));
            assert_eq!(blocks[0], last_cached);
            for block in blocks {
                assert_eq!(block.addr() % reused.align(), 0);
                assert_eq!(block.cast::<[u8; 48]>().read(), [0; 48]);
                block.write_bytes(1, reused.size());
            }
            for block in blocks {
                CachingAllocator.dealloc(block, reused);
            }
        }
    }

    #[test]
    fn purge_delay_option_has_the_expected_position() {
        unsafe extern "C" {
            fn mi_option_get(option: libc::c_int) -> libc::c_long;
        }
        // SAFETY: the call only reads mimalloc's table of options.
        let delay_ms = || unsafe { mi_option_get(PURGE_DELAY_OPTION) };
        assert_eq!(delay_ms(), 1_000, "mimalloc's default");
        set_keeps_freed_memory(true);
        assert_eq!(delay_ms(), PURGE_DELAY_MS);
    }

    #[test]
    fn hostname_is_the_one_that_uname_prints() {
        let uname = std::process::Command::new("uname")
            .arg("-n")
            .output()
            .unwrap();
        assert_eq!(hostname().unwrap().as_bytes(), uname.stdout.trim_ascii());
    }

    #[test]
    fn cpu_time_advances_while_the_process_computes() {
        let before = process_cpu_time().unwrap();
        assert!((0..10_000_000).any(|_| process_cpu_time().unwrap() > before));
    }

    #[test]
    #[cfg(all(target_os = "linux", not(feature = "portable")))]
    fn kernel_reports_huge_pages_disabled() {
        disable_huge_pages();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        if let Some(line) = status
            .lines()
            .find_map(|line| line.strip_prefix("THP_enabled:"))
        {
            assert_eq!(line.trim(), "0");
        }
    }
}
