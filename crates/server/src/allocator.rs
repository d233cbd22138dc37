//! mimalloc, asked for an alignment only where its blocks do not have it anyway.
//!
//! The crate `mimalloc` names the alignment in every request. For most sizes mimalloc then adds it to the
//! size and takes a slower path, though all its blocks are aligned to [`GIVEN`] bytes.

#![expect(unsafe_code, reason = "an allocator hands out raw memory")]

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{c_int, c_long};

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_option_get, mi_option_set, mi_realloc,
    mi_realloc_aligned, mi_zalloc, mi_zalloc_aligned,
};

/// `mi_option_purge_delay`, which the crate has no name for.
const PURGE_DELAY: c_int = 15;

/// `MI_MAX_ALIGN_SIZE`: how blocks of this size and above are aligned. Smaller ones are aligned to their
/// size, rounded down to a power of two.
const NATURAL_ALIGN: usize = 16;

/// The allocator of the program (ADR 7).
#[derive(Clone, Copy, Debug)]
pub struct Allocator;

/// From now on the system gets freed memory back after `ms` milliseconds. Returns how many it was until now.
///
/// What is freed later than that is only looked at when more is allocated: an idle server would keep
/// what its start needed.
pub(crate) fn set_purge_delay(ms: c_long) -> c_long {
    // SAFETY: the number is that of an option, and any thread may change it.
    unsafe {
        let before = mi_option_get(PURGE_DELAY);
        mi_option_set(PURGE_DELAY, ms);
        before
    }
}

/// Whether a block of `size` bytes is aligned as asked without asking.
const fn is_naturally_aligned(size: usize, align: usize) -> bool {
    align <= NATURAL_ALIGN && align <= size
}

// SAFETY: mimalloc's functions hold to the contract of `malloc`, and `is_given` to what it says of
// alignment.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let (size, align) = (layout.size(), layout.align());
        // SAFETY: any size may be asked for, and the alignment of a layout is a power of two.
        let block = unsafe {
            if is_naturally_aligned(size, align) {
                mi_malloc(size)
            } else {
                mi_malloc_aligned(size, align)
            }
        };
        block.cast()
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let (size, align) = (layout.size(), layout.align());
        // SAFETY: as in `alloc`.
        let block = unsafe {
            if is_naturally_aligned(size, align) {
                mi_zalloc(size)
            } else {
                mi_zalloc_aligned(size, align)
            }
        };
        block.cast()
    }

    unsafe fn dealloc(&self, block: *mut u8, _layout: Layout) {
        // SAFETY: the caller has it from here.
        unsafe { mi_free(block.cast()) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let align = layout.align();
        // SAFETY: the caller has it from here, with this alignment.
        let block = unsafe {
            if is_naturally_aligned(size, align) {
                mi_realloc(block.cast(), size)
            } else {
                mi_realloc_aligned(block.cast(), size, align)
            }
        };
        block.cast()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_option_is_the_delay() {
        let one_second = set_purge_delay(0);
        assert_eq!((one_second, set_purge_delay(one_second)), (1000, 0));
    }

    #[test]
    fn blocks_are_aligned_as_asked() {
        let mut blocks = Vec::new();
        for size in 1..3000 {
            for align in (0..8).map(|bits| 1 << bits) {
                let layout = Layout::from_size_align(size, align).unwrap();
                // SAFETY: the layout has a size, and each block is used within it and freed once.
                unsafe {
                    let block = Allocator.alloc(layout);
                    block.write_bytes(1, size);
                    assert_eq!(block.addr() % align, 0, "{layout:?}");
                    let grown = Layout::from_size_align(size + 100, align).unwrap();
                    let block = Allocator.realloc(block, layout, grown.size());
                    assert_eq!(block.addr() % align, 0, "{grown:?}");
                    assert_eq!(block.add(size - 1).read(), 1);
                    let zeroed = Allocator.alloc_zeroed(layout);
                    assert_eq!(zeroed.addr() % align, 0, "{layout:?}");
                    blocks.extend([(block, grown), (zeroed, layout)]);
                }
            }
        }
        for (block, layout) in blocks {
            // SAFETY: as above.
            unsafe { Allocator.dealloc(block, layout) }
        }
    }
}
