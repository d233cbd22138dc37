//! The directory of a data file, which lists its extents for merges and inspection.

use bytes::{Buf, BufMut, Bytes};
use model::subject::Subject;
use storage::LogId;

use super::ExtentMeta;

/// The size of an entry without its subject.
const ENTRY_BYTES: usize = 96;
/// The subject length that marks an extent with several subjects.
const SEVERAL_SUBJECTS: u32 = u32::MAX;

/// Appends the entry of one extent.
pub(super) fn put_extent(out: &mut Vec<u8>, extent: &ExtentMeta) {
    for number in [extent.log.0, extent.base, extent.last, extent.records, extent.bytes] {
        out.put_u64_le(number);
    }
    out.put_u64_le(extent.compressed_bytes);
    out.put_u64_le(extent.staged_bytes);
    for clock in [extent.max_timestamp_ms, extent.appended_ms, extent.oldest_appended_ms] {
        out.put_i64_le(clock);
    }
    let (section_position, section_length) = extent.section;
    out.put_u64_le(section_position);
    out.put_u32_le(section_length);

    match &extent.one_subject {
        None => out.put_u32_le(SEVERAL_SUBJECTS),
        Some(subject) => {
            let name = subject.as_bytes();
            out.put_u32_le(u32::try_from(name.len()).expect("a subject is at most 64 KiB"));
            out.put_slice(name);
        }
    }
}

/// Decodes a directory with `count` extents. Returns `None` if it is invalid or unsorted.
pub(super) fn decode(mut bytes: Bytes, count: u64) -> Option<Vec<ExtentMeta>> {
    let count = usize::try_from(count).ok().filter(|n| *n <= bytes.len() / ENTRY_BYTES)?;
    let mut extents: Vec<ExtentMeta> = Vec::with_capacity(count);
    for _ in 0..count {
        let extent = extent(&mut bytes)?;
        let follows = |before: &ExtentMeta| (before.log, before.last) < (extent.log, extent.base);
        if extent.base > extent.last || !extents.last().is_none_or(follows) {
            return None;
        }
        extents.push(extent);
    }
    bytes.is_empty().then_some(extents)
}

/// Takes one entry from the front of `bytes`. Returns `None` if it is invalid.
fn extent(bytes: &mut Bytes) -> Option<ExtentMeta> {
    if bytes.len() < ENTRY_BYTES {
        return None;
    }

    let mut extent = ExtentMeta {
        log: LogId(bytes.get_u64_le()),
        base: bytes.get_u64_le(),
        last: bytes.get_u64_le(),
        records: bytes.get_u64_le(),
        bytes: bytes.get_u64_le(),
        compressed_bytes: bytes.get_u64_le(),
        staged_bytes: bytes.get_u64_le(),
        max_timestamp_ms: bytes.get_i64_le(),
        appended_ms: bytes.get_i64_le(),
        oldest_appended_ms: bytes.get_i64_le(),
        section: (bytes.get_u64_le(), bytes.get_u32_le()),
        one_subject: None,
    };

    let subject_length = bytes.get_u32_le();
    if subject_length != SEVERAL_SUBJECTS {
        let subject_length = usize::try_from(subject_length)
            .ok()
            .filter(|subject_length| *subject_length <= bytes.len())?;
        // Copy the name, so that the subject does not keep the directory buffer alive.
        let name = Bytes::copy_from_slice(&bytes.split_to(subject_length));
        extent.one_subject = Some(Subject::from_canonical(name).ok()?);
    }
    Some(extent)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn extent(log: u64, one_subject: Option<Subject>) -> ExtentMeta {
        ExtentMeta {
            log: LogId(log),
            base: 2,
            last: 3,
            records: 4,
            bytes: 5,
            compressed_bytes: 1,
            staged_bytes: 11,
            max_timestamp_ms: -6,
            appended_ms: 7,
            oldest_appended_ms: -8,
            section: (9, 10),
            one_subject,
        }
    }

    #[test]
    fn directory_round_trips_and_must_be_sorted() {
        let subject = Subject::from_canonical(Bytes::from_static(b"a/b")).expect("canonical");
        let extents = [extent(1, None), extent(2, Some(Subject::NONE)), extent(5, Some(subject))];
        let mut bytes = Vec::new();
        for extent in &extents {
            put_extent(&mut bytes, extent);
        }
        let bytes = Bytes::from(bytes);
        assert_eq!(decode(bytes.clone(), 3).as_deref(), Some(&extents[..]));
        assert_eq!(decode(bytes.clone(), 2), None, "bytes are left over");
        assert_eq!(decode(bytes, u64::MAX), None, "the count exceeds the input");
        let mut bytes = Vec::new();
        put_extent(&mut bytes, &extent(2, None));
        put_extent(&mut bytes, &extent(2, None));
        assert_eq!(decode(bytes.into(), 2), None, "two extents of a log overlap");
    }

    proptest! {
        #[test]
        fn directory_decode_never_panics(
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
            count in 0_u64..4,
        ) {
            let _ = decode(bytes.into(), count);
        }
    }
}
