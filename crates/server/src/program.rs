//! The program's own code in memory (ADR 7).

use std::time::Duration;
use std::{fs, io, thread};

/// When all threads have begun, and done for the first time what they do again and again.
const STARTUP_DELAY: Duration = Duration::from_secs(1);

/// Gives back the code that only the start needed, as soon as that is over.
///
/// # Errors
///
/// What the system says when there can be no thread.
pub(crate) fn release_after_startup() -> io::Result<()> {
    let soon = || {
        thread::sleep(STARTUP_DELAY);
        release_code_pages();
    };
    thread::Builder::new().name("settle".to_owned()).spawn(soon).map(drop)
}

/// What is called from now on is mapped again from the system's file cache.
///
/// The system maps sixteen pages around each that is called, and a start calls a little of
/// everything: afterwards nearly the whole program counts as this process's memory.
fn release_code_pages() {
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    for (from, to) in code(&maps) {
        unmap(from, to);
    }
}

/// Where the code of programs and libraries lies, with the constants before it: `/proc/PID/maps`.
///
/// Nobody has written to either. What the loader has changed lies behind the code.
fn code(maps: &str) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    let mut constants = None;
    for line in maps.lines() {
        let Some(Mapping { from, to, permissions, file }) = Mapping::read(line) else { continue };
        if permissions == "r-xp" {
            let before = constants.filter(|(_, end, of)| (*end, *of) == (from, file));
            found.push((before.map_or(from, |(start, ..)| start), to));
        }
        constants = (permissions == "r--p").then_some((from, to, file));
    }
    found
}

/// A part of a file in memory.
struct Mapping<'a> {
    from: usize,
    to: usize,
    permissions: &'a str,
    file: &'a str,
}

impl<'a> Mapping<'a> {
    fn read(line: &'a str) -> Option<Self> {
        let address = |text| usize::from_str_radix(text, 16).ok();
        let (range, rest) = line.split_once(' ')?;
        let (from, to) = range.split_once('-')?;
        let file = &line[line.find('/')?..];
        Some(Self { from: address(from)?, to: address(to)?, permissions: rest.get(..4)?, file })
    }
}

#[expect(unsafe_code, reason = "the system is told about memory in no other way")]
fn unmap(from: usize, to: usize) {
    let start = std::ptr::with_exposed_provenance_mut(from);
    // SAFETY: the pages are those of a file, unchanged: whoever touches them gets the same again.
    let result =
        unsafe { rustix::mm::madvise(start, to - from, rustix::mm::Advice::LinuxDontNeed) };
    if let Err(error) = result {
        tracing::debug!("the code of the start stays in memory: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::code;

    #[test]
    fn only_what_nobody_has_written_to_is_found() {
        let maps = "\
55b946000000-55b9465b0000 r--p 00000000 fe:00 9306125  /usr/bin/robust-server
55b9465b0000-55b9475bd000 r-xp 005b0000 fe:00 9306125  /usr/bin/robust-server
55b9475bd000-55b947600000 r--p 015bd000 fe:00 9306125  /usr/bin/robust-server
55b947600000-55b947601000 rw-p 01600000 fe:00 9306125  /usr/bin/robust-server
7f635ec27000-7f635ec7a000 r-xp 00000000 fe:00 9306126  /usr/lib/other.so
7ffd8a1f0000-7ffd8a1f2000 r-xp 00000000 00:00 0        [vdso]
nonsense";
        let program = (0x55b9_4600_0000, 0x55b9_475b_d000);
        assert_eq!(code(maps), [program, (0x7f63_5ec2_7000, 0x7f63_5ec7_a000)]);
    }
}
