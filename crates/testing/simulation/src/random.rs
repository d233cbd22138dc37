//! Repeatable random bytes for the services, which store ids from the system's generator.

use std::cell::RefCell;

use storage_journal::random::Random;

thread_local! {
    static GENERATOR: RefCell<Option<Random>> = const { RefCell::new(None) };
}

/// Calls a function for which the system's random bytes follow from a seed.
pub(crate) fn with_seed<T>(seed: u64, function: impl FnOnce() -> T) -> T {
    GENERATOR.set(Some(Random::new(seed.into())));
    let output = function();
    GENERATOR.set(None);
    output
}

/// Replaces the function of the C library in programs that link this crate.
///
/// # Safety
///
/// `buffer` must be valid for writes of `length` bytes.
#[expect(unsafe_code, reason = "the product needs no switch for tests this way")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: libc::c_uint) -> isize {
    GENERATOR.with_borrow_mut(|generator| {
        let Some(generator) = generator else {
            // SAFETY: the system call has the contract of this function.
            return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
        };

        for index in 0..length {
            // SAFETY: the caller guarantees that the buffer has this length.
            unsafe { buffer.add(index).write(generator.next_u64() as u8) };
        }
        length as isize
    })
}

/// Panics unless the linker has put this module in place of the system's generator.
pub(crate) fn assert_replaced() {
    let draw = || with_seed(1, ::getrandom::u64);
    assert_eq!(draw(), draw(), "`getrandom` must return seeded bytes");
}
