//! An allocator that counts the live bytes of each thread.

#![expect(unsafe_code, reason = "an allocator works with raw memory")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// Allocators round the size of a block up to a multiple of this many bytes.
const GRANULE: usize = 16;

thread_local! {
    /// Each test has its own thread, and the broker and the in-memory engine run on it.
    static LIVE: Cell<isize> = const { Cell::new(0) };
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn block_bytes(layout: Layout) -> isize {
    layout.size().next_multiple_of(GRANULE).cast_signed()
}

fn add_live_bytes(bytes: isize) {
    // Each access to a thread-local is slow in unoptimized code, so there is only one.
    LIVE.with(|live| live.set(live.get() + bytes));
}

// SAFETY: both methods pass their arguments to the system allocator unchanged, and the counter
// neither allocates nor has a destructor.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        add_live_bytes(block_bytes(layout));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        add_live_bytes(-block_bytes(layout));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Returns the bytes that this thread has allocated and not freed.
pub fn live_bytes() -> isize {
    LIVE.get()
}
