//! The variant for macOS, which also runs on Linux.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::StatFs;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) fn read_cached(_file: &File, _position: u64, _length: usize) -> io::Result<Vec<u8>> {
    // The caller repeats the read on a thread that can block.
    Err(io::ErrorKind::WouldBlock.into())
}

pub(crate) fn allocate(file: &File, length: u64) -> io::Result<()> {
    if file.metadata()?.len() < length {
        file.set_len(length)?;
    }
    Ok(())
}

pub(crate) fn evict_from_cache(_file: &File) {}

pub(crate) fn write_back(_file: &File, _position: u64, _length: u64) {}

pub(crate) fn prefetch(_file: &File, _position: u64, _length: u64) {}

pub(crate) fn disable_read_ahead(_file: &File) {}

pub(crate) fn is_media_error(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG))
}

pub(crate) fn overwrites_in_place(_stats: &StatFs) -> bool {
    // APFS copies on write.
    false
}

pub(crate) fn created_ns(path: &Path) -> Option<u64> {
    let created = path.metadata().ok()?.created().ok()?;
    let since_epoch = created.duration_since(std::time::UNIX_EPOCH).ok()?;
    u64::try_from(since_epoch.as_nanos()).ok().filter(|nanos| *nanos > 0)
}

pub(crate) fn lower_thread_priority(_increment: i32) -> io::Result<()> {
    // In POSIX, `nice` would slow down the whole process.
    Ok(())
}

#[expect(unsafe_code, reason = "rustix has no portable wrapper")]
pub(crate) fn memory_bytes() -> Option<u64> {
    // SAFETY: `sysconf` has no preconditions.
    let read = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    read(libc::_SC_PHYS_PAGES)?.checked_mul(read(libc::_SC_PAGESIZE)?)
}

pub(crate) fn raise_open_files() -> io::Result<()> {
    // macOS reports no hard limit, but can refuse more than this.
    const OPEN_MAX: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(OPEN_MAX);
    if limit.current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit })?;
    }
    Ok(())
}

pub(crate) fn own_program() -> io::Result<PathBuf> {
    std::env::current_exe()
}

pub(crate) fn make_expendable() -> io::Result<()> {
    Ok(setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?)
}

pub(crate) fn can_limit(resource: Resource) -> bool {
    // macOS refuses a memory limit below the address space that is already mapped.
    !matches!(resource, Resource::Data | Resource::Stack)
}

#[expect(unsafe_code, reason = "rustix has no portable wrapper")]
pub(crate) fn switch_user(user: u32, group: u32) -> io::Result<()> {
    // SAFETY: the pointer refers to one group id.
    let has_switched = unsafe {
        libc::setgroups(1, &raw const group) == 0
            && libc::setgid(group) == 0
            && libc::setuid(user) == 0
    };
    if has_switched { Ok(()) } else { Err(io::Error::last_os_error()) }
}

pub(crate) fn create_timer() -> io::Result<Option<OwnedFd>> {
    Ok(None)
}

pub(crate) fn set_timer(_timer: &OwnedFd, _delay: Duration) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
