//! System calls of Linux, and their portable variants for development on macOS.
//!
//! Syncing needs no variant: on macOS, [`File::sync_data`] and [`File::sync_all`] use `F_FULLFSYNC`.
//! A test build for Linux calls the portable functions if `ROBUST_TEST_PORTABLE` is set.
#![allow(clippy::missing_errors_doc, reason = "each error is that of the system call")]

#[cfg(target_os = "linux")]
mod linux;
mod portable;

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::StatFs;
use rustix::mm::Advice;
use rustix::process::Resource;
use rustix::time::ClockId;

/// The advice that releases pages. Only Linux is certain to follow it.
pub const DISCARD_PAGES: Advice = cfg_select! {
    target_os = "linux" => { Advice::LinuxDontNeed }
    _ => { Advice::DontNeed }
};

/// The clock that counts from the start of the machine.
pub const BOOT_CLOCK: ClockId = cfg_select! {
    target_os = "linux" => { ClockId::Boottime }
    _ => { ClockId::Monotonic }
};

#[cfg(target_os = "linux")]
fn is_portable() -> bool {
    use std::sync::LazyLock;
    static IS_SET: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("ROBUST_TEST_PORTABLE").is_some());
    cfg!(debug_assertions) && *IS_SET
}

/// Defines functions that call the function of the same name in the selected variant.
macro_rules! dispatch {
    ($($(#[$doc:meta])* fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)+) => {$(
        $(#[$doc])*
        #[inline]
        pub fn $name($($arg: $type),*) $(-> $result)? {
            #[cfg(target_os = "linux")]
            if !is_portable() {
                return linux::$name($($arg),*);
            }
            portable::$name($($arg),*)
        }
    )+};
}

dispatch! {
    /// Reads the bytes that are in the page cache. Fails instead of waiting for the disk.
    fn read_cached(file: &File, position: u64, length: usize) -> io::Result<Vec<u8>>;
    /// Extends a file to at least `length` bytes, and reserves their space if possible.
    fn allocate(file: &File, length: u64) -> io::Result<()>;
    /// Advises the system to drop a file from the page cache.
    fn evict_from_cache(file: &File);
    /// Advises the system to write a part of a file to the disk, and waits for that. Unlike a sync, it
    /// makes nothing durable, and so causes no commit of the file system's journal.
    fn write_back(file: &File, position: u64, length: u64);
    /// Advises the system to start reading a part of a file into the page cache.
    fn prefetch(file: &File, position: u64, length: u64);
    /// Advises the system to read no more than is requested through this handle.
    fn disable_read_ahead(file: &File);
    /// Returns `true` if an error means that stored bytes are unreadable.
    fn is_media_error(error: &io::Error) -> bool;
    /// Returns `true` if overwriting a file needs no new space on this file system.
    fn overwrites_in_place(stats: &StatFs) -> bool;
    /// Returns the creation time of a file in nanoseconds, if the file system has it.
    fn created_ns(path: &Path) -> Option<u64>;
    /// Raises the niceness of the calling thread, if threads have their own.
    fn lower_thread_priority(increment: i32) -> io::Result<()>;
    /// Returns the physical memory of the machine.
    fn memory_bytes() -> Option<u64>;
    /// Raises the soft limit of open files.
    fn raise_open_files() -> io::Result<()>;
    /// Returns a path that starts this program.
    fn own_program() -> io::Result<PathBuf>;
    /// Prepares this process for being killed, without a core dump.
    fn make_expendable() -> io::Result<()>;
    /// Returns `true` if a running process can set a low limit on this resource.
    fn can_limit(resource: Resource) -> bool;
    /// Changes the identity of at least the calling thread and the threads that it starts.
    fn switch_user(user: u32, group: u32) -> io::Result<()>;
    /// Creates a timer that can be polled, if the system has such timers.
    fn create_timer() -> io::Result<Option<OwnedFd>>;
    /// Makes a timer readable after `delay`.
    fn set_timer(timer: &OwnedFd, delay: Duration) -> io::Result<()>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_extends_a_file_and_never_shortens_it() {
        let path = std::env::temp_dir().join(format!("robust-platform-{}", std::process::id()));
        for variant in [allocate, portable::allocate] {
            std::fs::write(&path, b"ab").unwrap();
            let file = File::options().write(true).open(&path).unwrap();
            variant(&file, 4).unwrap();
            variant(&file, 1).unwrap();
            assert_eq!(std::fs::read(&path).unwrap(), b"ab\0\0");
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn variants_report_the_same_facts() {
        assert_eq!(portable::memory_bytes().unwrap(), memory_bytes().unwrap());
        let program = portable::own_program().unwrap().canonicalize().unwrap();
        assert_eq!(program, own_program().unwrap().canonicalize().unwrap());
        assert_eq!(portable::created_ns(&program), created_ns(&program));
    }
}
