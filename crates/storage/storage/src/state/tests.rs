//! Tests of extent accounting and of the deleted set.

use super::*;

/// Returns a state with two logs of ten offsets each, and an extent for either of them.
fn two_logs() -> (State<Bytes>, Extent) {
    let mut state = State::new();
    for log in [LogId(1), LogId(2)] {
        state.apply(&Mutation::Log(LogRow { next: 10, ..LogRow::none(log) }));
    }
    let file = 7;
    let section = (4096, 77);
    let extent = Extent {
        base: 0,
        last: 4,
        file,
        section,
        bytes: 9,
        compressed_bytes: 9,
        max_timestamp_ms: 1,
        appended_ms: 1,
    };
    (state, extent)
}

#[test]
fn extent_bytes_are_released_when_all_records_are_deleted() {
    for trimmed in 0..5 {
        let (mut state, extent) = two_logs();
        state.add_extent(LogId(1), extent);
        state.apply(&Mutation::Log(LogRow { first: trimmed, next: 10, ..LogRow::none(LogId(1)) }));
        state.apply(&Mutation::Delete { log: LogId(1), ranges: vec![3..5, trimmed..4] });
        let bounds = state.bounds(LogId(1)).expect("exists");
        assert_eq!((bounds.bytes, bounds.pinned_bytes), (0, 0), "trimmed to {trimmed}");
    }
}

#[test]
fn trimmed_part_of_an_extent_is_not_needed() {
    let (mut state, extent) = two_logs();
    state.add_extent(LogId(1), extent);
    state.apply(&Mutation::Log(LogRow { first: 3, next: 10, ..LogRow::none(LogId(1)) }));
    assert_eq!(state.needed_in(LogId(1), 0, 1), 0);
    assert_eq!(state.needed_in(LogId(1), 0, 3), 1);
}

#[test]
fn trimmed_part_of_an_extent_counts_as_pinned_only_for_a_cursor_in_it() {
    let (mut state, extent) = two_logs();
    let log = LogId(1);
    let cursor_at = |floor| Mutation::Cursor {
        name: Bytes::from_static(b"reader"),
        log,
        state: Some(CursorState { floor, ..CursorState::default() }),
    };
    state.add_extent(log, extent);
    state.apply(&cursor_at(2));
    state.apply(&Mutation::Log(LogRow { first: 3, next: 10, ..LogRow::none(log) }));
    assert!(state.bounds(log).expect("exists").pinned_bytes > 0);

    state.apply(&cursor_at(3));
    let bounds = state.bounds(log).expect("exists");
    assert_eq!((bounds.stored_bytes, bounds.pinned_bytes), (9, 0));
}

#[test]
fn deleted_set_is_trimmed_with_the_log_start() {
    let (mut state, extent) = two_logs();
    let deleted = |state: &mut State<Bytes>| {
        let rows = state.take_rows().into_iter();
        let rows = rows.filter(|(key, _)| matches!(key, RowKey::Deleted(..)));
        rows.map(|(_, value)| value).collect::<Vec<_>>()
    };
    state.add_extent(LogId(1), extent);
    state.apply(&Mutation::Delete { log: LogId(1), ranges: vec![1..2, 3..4] });
    assert_eq!(deleted(&mut state), [Some(RowValue::Records(vec![1..2, 3..4]))]);
    state.apply(&Mutation::Delete { log: LogId(1), ranges: vec![0..1, 4..5] });
    let left = std::iter::once(3..5).collect();
    assert_eq!(deleted(&mut state), [Some(RowValue::Records(left))]);
    assert_eq!(state.row(LogId(1)).expect("exists").first, 2);
    state.apply(&Mutation::Log(LogRow { dropped: true, ..LogRow::none(LogId(1)) }));
    assert_eq!(deleted(&mut state), [None], "dropping the log removes the row");
}

#[test]
fn skipped_lease_is_noted_once_and_is_a_gap_only_in_memory() {
    for mode in [WriteMode::Durable, WriteMode::Async, WriteMode::Memory] {
        let row = LogRow { mode, next: 3, lease: 50, ..LogRow::none(LogId(1)) };
        let table = unknown_gaps::TABLE;
        let key = row.log.0.to_be_bytes();
        let mut stored = None;
        // A log without a later write skips the same lease at the next start.
        for _ in 0..2 {
            let mut state = State::<Bytes>::new();
            state.apply(&Mutation::Log(row));
            state.apply_row(table, &key, stored.as_ref());
            state.finish_replay();
            stored = state.get(table, &key);
        }
        let noted = unknown_gaps::GapRow::decode(stored);
        assert_eq!(noted.skipped, std::slice::from_ref(&(3..50)));
        assert_eq!(noted.mark, u64::from(mode == WriteMode::Memory));
    }
}

#[test]
fn data_file_stays_live_when_extent_is_added_after_first_was_freed() {
    let (mut state, extent) = two_logs();
    let file = extent.file;
    state.add_extent(LogId(1), extent);
    state.remove_extent(LogId(1), &extent);
    state.add_extent(LogId(2), extent);
    assert!(state.take_dead_files().is_empty());
    state.remove_extent(LogId(2), &extent);
    assert_eq!(state.take_dead_files(), [file]);
}

#[test]
fn checkpoint_rows_follow_any_change_of_extents_and_do_not_grow_with_the_log() {
    let (mut state, extent) = two_logs();
    let log = LogId(1);
    let row = |first| LogRow { first, next: 10_000, ..LogRow::none(log) };
    state.apply(&Mutation::Log(row(0)));

    let mut stored = BTreeMap::new();
    let mut first = 0;
    let mut random = 1_u64;
    for file in 1..2_000 {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let base = first + (random >> 33) % (2 + file / 50) * 10;
        let existing = state.extent_from(log, base).filter(|extent| extent.base == base);
        match (existing, (random >> 20) % 8) {
            (_, 0) => {
                first += 10;
                state.apply(&Mutation::Log(row(first)));
            }
            (Some(extent), 1..=3) => state.remove_extent(log, &extent),
            (Some(extent), _) if extent.is_local() => state.evict(log, &extent),
            (Some(_), _) => {}
            (None, _) if state.extent_from(log, base).is_some_and(|it| it.base < base) => {}
            (None, _) => {
                let last = base + 9;
                state.add_extent(log, Extent { base, last, file, ..extent });
            }
        }

        let rows = state.take_rows();
        assert!(rows.len() <= 5, "{rows:?}");
        for (key, value) in rows {
            match value {
                Some(value) => stored.insert(key, value),
                None => stored.remove(&key),
            };
        }
        let mut loaded = State::<Bytes>::new();
        stored.iter().for_each(|(key, value)| loaded.load(key.clone(), value.clone()));
        assert_eq!(loaded.extents(log), state.extents(log), "step {file}");
    }
}
