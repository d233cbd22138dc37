//! The variant for Linux.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{
    Advice, AtFlags, CWD, FallocateFlags, StatFs, StatxFlags, fadvise, fallocate, statx,
};
use rustix::io::Errno;
use rustix::process::{
    DumpableBehavior, Gid, Resource, Rlimit, Uid, getrlimit, set_dumpable_behavior, setrlimit,
};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

#[cfg(not(target_pointer_width = "64"))]
pub(crate) use crate::portable::read_cached;

/// Calls `preadv2` with `RWF_NOWAIT`. The safe wrappers need an initialized buffer, and filling
/// it with zeros takes a tenth of the CPU time of a fetch.
#[cfg(target_pointer_width = "64")]
#[expect(unsafe_code, reason = "the kernel writes into an uninitialized buffer")]
pub(crate) fn read_cached(file: &File, position: u64, length: usize) -> io::Result<Vec<u8>> {
    use libc::{c_long, iovec};
    use std::os::fd::AsRawFd;

    let mut buffer = Vec::<u8>::with_capacity(length);
    let vector = iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: length };
    let file = c_long::from(file.as_raw_fd());
    let flags = c_long::from(libc::RWF_NOWAIT);
    let count: c_long = 1;
    let position_high: c_long = 0;

    // SAFETY: the file is open, and `vector` describes the `length` bytes that `buffer` has
    // allocated. Older C libraries have no wrapper for this system call.
    let read = unsafe {
        let vectors = &raw const vector;
        libc::syscall(libc::SYS_preadv2, file, vectors, count, position, position_high, flags)
    };

    let read = usize::try_from(read).map_err(|_| io::Error::last_os_error())?;
    // SAFETY: the kernel has initialized the first `read` bytes, which are at most `length`.
    unsafe { buffer.set_len(read) };
    Ok(buffer)
}

pub(crate) fn allocate(file: &File, length: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), 0, length) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => crate::portable::allocate(file, length),
        result => Ok(result?),
    }
}

pub(crate) fn evict_from_cache(file: &File) {
    // This is only advice, so a failure is harmless.
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

#[expect(unsafe_code, reason = "rustix has no wrapper for `sync_file_range`")]
pub(crate) fn write_back(file: &File, position: u64, length: u64) {
    use std::os::fd::AsRawFd;

    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the file is open, and the call accesses no memory. A failure is harmless.
    unsafe {
        libc::sync_file_range(file.as_raw_fd(), position.cast_signed(), length.cast_signed(), flags)
    };
}

pub(crate) fn prefetch(file: &File, position: u64, length: u64) {
    // Without a length, the advice would apply to the rest of the file.
    if let Some(length) = NonZeroU64::new(length) {
        let _ = fadvise(file, position, Some(length), Advice::WillNeed);
    }
}

pub(crate) fn disable_read_ahead(file: &File) {
    let _ = fadvise(file, 0, None, Advice::Random);
}

pub(crate) fn is_media_error(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN))
}

pub(crate) fn overwrites_in_place(stats: &StatFs) -> bool {
    // btrfs, zfs and bcachefs.
    const COPY_ON_WRITE_TYPES: [u64; 3] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e];
    u64::try_from(stats.f_type).is_ok_and(|kind| !COPY_ON_WRITE_TYPES.contains(&kind))
}

pub(crate) fn created_ns(path: &Path) -> Option<u64> {
    // The standard library does not report this time with musl, which the release packages use.
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::BTIME).ok()?;
    let seconds = u64::try_from(found.stx_btime.tv_sec).ok()?;
    let id = seconds.checked_mul(1_000_000_000)?.checked_add(found.stx_btime.tv_nsec.into())?;
    (found.stx_mask & StatxFlags::BTIME.bits() != 0 && id > 0).then_some(id)
}

pub(crate) fn lower_thread_priority(increment: i32) -> io::Result<()> {
    rustix::process::nice(increment)?;
    Ok(())
}

pub(crate) fn memory_bytes() -> Option<u64> {
    // Use a system call, because a sandboxed service may have no access to /proc/meminfo.
    let system = rustix::system::sysinfo();
    #[expect(clippy::useless_conversion, reason = "the field has 32 bits on some targets")]
    let units = u64::from(system.totalram);
    units.checked_mul(system.mem_unit.into())
}

pub(crate) fn raise_open_files() -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    }
    Ok(())
}

pub(crate) fn own_program() -> io::Result<PathBuf> {
    // This path leads to the running program even after an upgrade has replaced its file.
    Ok("/proc/self/exe".into())
}

pub(crate) fn make_expendable() -> io::Result<()> {
    // If the machine runs out of memory, the kernel should end this process and not the server.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(())
}

pub(crate) fn can_limit(_resource: Resource) -> bool {
    true
}

pub(crate) fn switch_user(user: u32, group: u32) -> io::Result<()> {
    let group = Gid::from_raw(group);
    set_thread_groups(&[group])?;
    set_thread_gid(group)?;
    Ok(set_thread_uid(Uid::from_raw(user))?)
}

pub(crate) fn create_timer() -> io::Result<Option<OwnedFd>> {
    Ok(Some(timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?))
}

pub(crate) fn set_timer(timer: &OwnedFd, delay: Duration) -> io::Result<()> {
    let it_value = Timespec::try_from(delay).map_err(io::Error::other)?;
    let once = Itimerspec { it_interval: Timespec::default(), it_value };
    timerfd_settime(timer, TimerfdTimerFlags::empty(), &once)?;
    Ok(())
}
