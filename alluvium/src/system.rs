//! All of the program's `unsafe`, behind safe names: mimalloc, which tells queries what they hold, and the system calls for huge pages and
//! a thread's cores.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::{io, ptr};

use mimalloc::MiMalloc;
use query::memory::heap::{self, Tag};

/// mimalloc, with a [`Tag`] behind each allocation: whoever frees it knows which query it was of.
#[derive(Debug)]
pub struct Allocator;

/// Room for so many bytes and their tag. `None`: there cannot be as much.
#[inline]
fn with_tag(size: usize, align: usize) -> Option<Layout> {
    Layout::from_size_align(size.checked_add(size_of::<Tag>())?, align).ok()
}

/// Books a new block of `size` bytes and writes its tag.
///
/// # Safety
/// `block` is null, or has room for `size` bytes and a tag.
#[inline]
unsafe fn tagged(block: *mut u8, size: usize) -> *mut u8 {
    if !block.is_null() {
        // SAFETY: there is room, which nobody else knows of.
        unsafe { block.add(size).cast::<Tag>().write_unaligned(heap::taken(size)) };
    }
    block
}

/// The tag of a block, and the layout that mimalloc knows it by.
///
/// # Safety
/// `block` is of this allocator, with this layout.
#[inline]
unsafe fn tag_of(block: *mut u8, layout: Layout) -> (Tag, Layout) {
    // SAFETY: `tagged` has written it there, after `with_tag` had given a layout.
    unsafe { (block.add(layout.size()).cast::<Tag>().read_unaligned(), with_tag(layout.size(), layout.align()).unwrap_unchecked()) }
}

// SAFETY: each block is one of mimalloc's, aligned as asked and longer by a tag, which lies behind what its owner may touch. `heap` neither
// allocates nor unwinds.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(whole) = with_tag(layout.size(), layout.align()) else { return ptr::null_mut() };
        // SAFETY: `whole` is not empty, and has the room.
        unsafe { tagged(MiMalloc.alloc(whole), layout.size()) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(whole) = with_tag(layout.size(), layout.align()) else { return ptr::null_mut() };
        // SAFETY: as in `alloc`.
        unsafe { tagged(MiMalloc.alloc_zeroed(whole), layout.size()) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller gives a block of this allocator with its layout.
        unsafe {
            let (tag, whole) = tag_of(block, layout);
            heap::given_back(tag, layout.size());
            MiMalloc.dealloc(block, whole);
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let Some(wanted) = with_tag(size, layout.align()) else { return ptr::null_mut() };
        // SAFETY: as in `dealloc`. Where there is no new block the old one stays as it is, with its tag.
        unsafe {
            let (tag, whole) = tag_of(block, layout);
            let block = MiMalloc.realloc(block, whole, wanted.size());
            if !block.is_null() {
                heap::given_back(tag, layout.size());
            }
            tagged(block, size)
        }
    }
}

/// No memory of this process, and of those that it starts, becomes a huge page from now on. A kernel that knows no such wish goes on as before.
///
/// Batches come and go by the megabyte, and a huge page is cleared as a whole by whoever touches it first: with them a fifth of the time of a
/// cluster's nodes went into clearing memory and a tenth of a single one's, and each held a fifth more of it.
pub(crate) fn give_up_huge_pages() {
    let none: libc::c_ulong = 0;
    // The safe crates that wrap this call would change the features of what half of the dependencies are built with.
    // SAFETY: this option of prctl(2) takes one number and three that must be 0; it reads and writes no memory of ours.
    let _ = unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1 as libc::c_ulong, none, none, none) };
}

/// Some of the machine's cores: a bit for each of as many as glibc knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cores([libc::c_ulong; size_of::<libc::cpu_set_t>() / size_of::<libc::c_ulong>()]);

impl Cores {
    /// Those that the calling thread may run on. An error: the machine has more than this can tell.
    pub(crate) fn of_this_thread() -> io::Result<Cores> {
        Cores::of(0)
    }

    /// The same of the process's first thread, which stands for it to `taskset` and the like.
    pub(crate) fn of_the_process() -> io::Result<Cores> {
        Cores::of(std::process::id().cast_signed())
    }

    fn of(thread: libc::pid_t) -> io::Result<Cores> {
        let mut cores = Cores::default();
        // SAFETY: sched_getaffinity(2) writes no more bytes than it is told there are, and any bits are a value.
        let failed = unsafe { libc::sched_getaffinity(thread, size_of_val(&cores.0), cores.0.as_mut_ptr().cast()) } != 0;
        if failed { Err(io::Error::last_os_error()) } else { Ok(cores) }
    }

    /// Makes them the calling thread's. An error: it may have none of them.
    pub(crate) fn take(&self) -> io::Result<()> {
        // SAFETY: sched_setaffinity(2) reads no more bytes than it is told there are.
        let failed = unsafe { libc::sched_setaffinity(0, size_of_val(&self.0), self.0.as_ptr().cast()) } != 0;
        if failed { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// How many they are.
    pub(crate) fn count(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// One of them alone, counted from 0.
    pub(crate) fn nth(&self, n: usize) -> Option<Cores> {
        let all = (0..self.0.len()).flat_map(|word| (0..libc::c_ulong::BITS).map(move |bit| (word, 1 << bit)));
        let (word, bit) = all.filter(|&(word, bit)| self.0[word] & bit != 0).nth(n)?;
        let mut one = Cores::default();
        one.0[word] = bit;
        Some(one)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_keeps_its_alignment_and_its_bytes_while_it_grows_and_shrinks() {
        for align in [1, 8, 64, 4_096] {
            let mut layout = Layout::from_size_align(3, align).unwrap();
            // SAFETY: the block is always given with its layout, and touched within it.
            unsafe {
                let mut block = Allocator.alloc_zeroed(layout);
                let mut filled_with = 0;
                for size in [5, 64, 65_536, 3 << 20, 61, 1] {
                    let kept = size.min(layout.size());
                    block = Allocator.realloc(block, layout, size);
                    layout = Layout::from_size_align(size, align).unwrap();
                    assert_eq!(block.addr() % align, 0);
                    assert!(std::slice::from_raw_parts(block, kept).iter().all(|byte| *byte == filled_with));
                    filled_with += 1;
                    block.write_bytes(filled_with, size);
                    assert_eq!(tag_of(block, layout).0, heap::taken(0));
                }
                assert!(Allocator.realloc(block, layout, isize::MAX.cast_unsigned() + 1 - align).is_null());
                Allocator.dealloc(block, layout);
            }
        }
    }

    #[test]
    fn cores_are_counted_over_their_gaps() {
        let of = |first, second| Cores(std::array::from_fn(|word| [first, second, 0][word.min(2)]));
        let cores = of(0b1010, 0b100);
        assert_eq!(cores.count(), 3);
        assert_eq!([0, 1, 2, 3].map(|n| cores.nth(n)), [Some(of(0b10, 0)), Some(of(0b1000, 0)), Some(of(0, 0b100)), None]);
    }

    #[test]
    fn the_kernel_says_that_there_are_no_huge_pages() {
        give_up_huge_pages();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        if let Some(line) = status.lines().find_map(|line| line.strip_prefix("THP_enabled:")) {
            assert_eq!(line.trim(), "0");
        }
    }
}
