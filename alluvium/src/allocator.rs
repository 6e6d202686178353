//! The program's memory: mimalloc, which tells queries what they hold and gets no huge pages. The only file with `unsafe`.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::ptr;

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
    fn the_kernel_says_that_there_are_no_huge_pages() {
        give_up_huge_pages();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        if let Some(line) = status.lines().find_map(|line| line.strip_prefix("THP_enabled:")) {
            assert_eq!(line.trim(), "0");
        }
    }
}
