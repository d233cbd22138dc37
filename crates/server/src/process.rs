//! What the operating system knows of this process, and the one limit that is raised.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

/// Ticks of `/proc/self/stat` in a second, on every Linux that we run on.
const TICKS: f64 = 100.0;

/// Resident memory, 0 where it cannot be read.
pub fn resident_bytes() -> u64 {
    status_bytes("VmRSS:")
}

/// The most that it ever was, 0 where it cannot be read.
pub fn peak_bytes() -> u64 {
    status_bytes("VmHWM:")
}

fn status_bytes(name: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|line| line.split_whitespace().next());
    number.and_then(|number| number.parse::<u64>().ok()).map_or(0, |kib| kib * 1024)
}

/// Memory that this process may use: the machine's, or the limit of its control group if that is
/// less. `None` where neither can be read.
pub fn memory_bytes() -> Option<u64> {
    // Asked for by a call: a service may be kept from /proc/meminfo.
    let system = rustix::system::sysinfo();
    #[expect(clippy::useless_conversion, reason = "32 bits on some machines")]
    let machine = u64::from(system.totalram).checked_mul(system.mem_unit.into());
    [machine, cgroup_limit_bytes()].into_iter().flatten().min()
}

/// The lowest limit of the control groups that the process is in.
fn cgroup_limit_bytes() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = |path: String| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let mut lowest: Option<u64> = None;
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            named if named.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        // Each group on the way up has a limit; within a container the path may not be there.
        for group in Path::new(path).ancestors() {
            let group = group.to_string_lossy();
            let found = limit(format!("{root}{}/{file}", group.trim_end_matches('/')));
            lowest = [lowest, found].into_iter().flatten().min();
        }
    }
    lowest
}

/// Processor time used by all threads, 0 where it cannot be read.
pub fn cpu_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The name in parentheses may hold spaces; user and system time are fields 14 and 15.
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let ticks = after_name.split_whitespace().skip(11).take(2);
    ticks.filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / TICKS
}

/// When the process began, in seconds since 1970; 0 where it cannot be read. It stays the same when
/// the clock is set.
pub fn start_seconds() -> f64 {
    static BEGAN: LazyLock<f64> = LazyLock::new(|| {
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
        // Field 22, in ticks since the machine started. When that was is in /proc/stat, which a
        // service may be kept from.
        let ticks =
            after_name.split_whitespace().nth(19).and_then(|ticks| ticks.parse::<f64>().ok());
        let up = Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        ticks.map_or(0.0, |ticks| now.saturating_sub(up).as_secs_f64() + ticks / TICKS)
    });
    *BEGAN
}

/// Open files, sockets among them; 0 where they cannot be counted.
pub fn open_files() -> u64 {
    // Newer kernels say the number as the size of the folder, older ones 0.
    let size = fs::metadata("/proc/self/fd").map_or(0, |directory| directory.len());
    if size > 0 {
        return size;
    }
    // The folder itself is open meanwhile.
    fs::read_dir("/proc/self/fd").map_or(0, |files| (files.count() as u64).saturating_sub(1))
}

/// How many files may be open.
pub fn open_files_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Free bytes on the disk that holds a folder, and its size.
pub fn disk(directory: &Path) -> Option<(u64, u64)> {
    let stat = rustix::fs::statvfs(directory).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    Some((bytes(stat.f_bavail), bytes(stat.f_blocks)))
}

/// Raises the limit of open files as far as the system allows; the limit then.
pub fn raise_open_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, raised)
    {
        tracing::warn!(%error, "the limit of open files could not be raised");
    }
    open_files_max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_process_uses_memory_and_time() {
        let mut number = 0_u64;
        while cpu_seconds() <= 0.0 {
            number = std::hint::black_box(number.wrapping_add(1));
        }
        let resident = resident_bytes();
        assert!(resident > 100_000 && resident <= peak_bytes());
        assert!(raise_open_files() > 0);
        assert!(memory_bytes().is_some_and(|bytes| bytes > resident_bytes()));
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let age = now.expect("after 1970").as_secs_f64() - start_seconds();
        assert!((-5.0..3600.0).contains(&age), "{age}");
    }

    #[test]
    fn files_and_the_disk_are_counted() {
        let before = open_files();
        let files: Vec<_> =
            (0..50).map(|_| fs::File::open("/proc/self/stat").expect("it is there")).collect();
        assert!(open_files() >= before + 30, "other tests open and close some meanwhile");
        assert!(files.len() as u64 <= open_files_max());
        let (free, size) = disk(Path::new("/")).expect("there is one");
        assert!(free <= size && size > 0);
    }
}
