//! Bucket streams on a single node: their reads, and the failures of the store (ADR 176).

use std::ops::Range;
use std::sync::mpsc;

use storage::{Committed, CursorState, DownloadedObject, Downloads, PayloadRoute, RetentionPolicy};
use storage_journal::format::tier_rows::ObjectSource;
use storage_journal::objects::{ObjectCallback, ObjectError, ObjectInfo, ObjectStore};
use storage_journal::tier::StagingOptions;

use super::*;

pub(super) const HOUR: Duration = Duration::from_secs(3_600);

pub(super) type Outcome = mpsc::Receiver<Result<Committed, SubmitError>>;
type HeldUpload = (String, Bytes, ObjectCallback<()>);

/// A store whose uploads can hang, and that can refuse a single pack.
#[derive(Clone, Default, derive_more::Debug)]
pub(super) struct FaultyStore {
    pub(super) inner: SimStore,
    /// The hanging uploads of staged objects, or `None` while those complete at once.
    #[debug(skip)]
    held: Arc<Mutex<Option<Vec<HeldUpload>>>>,
    /// If present, it gets the uploads of packs, which hang until the test completes them.
    #[debug(skip)]
    held_packs: Arc<Mutex<Option<mpsc::Sender<HeldUpload>>>>,
    /// The number of packs that are stored before the one that is refused.
    packs_until_failure: Arc<Mutex<Option<u32>>>,
    /// The directory of each listing.
    listings: Arc<Mutex<Vec<String>>>,
}

impl FaultyStore {
    fn hold_uploads(&self) {
        *self.held.lock().unwrap() = Some(Vec::new());
    }

    /// Returns the hanging uploads, and lets later ones complete.
    fn take_uploads(&self) -> Vec<HeldUpload> {
        self.held.lock().unwrap().take().unwrap()
    }
}

impl ObjectStore for FaultyStore {
    fn put(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        if name.ends_with(".pack")
            && let Some(held) = &*self.held_packs.lock().unwrap()
        {
            return held.send((name.to_owned(), content, done)).unwrap();
        }

        let mut remaining = self.packs_until_failure.lock().unwrap();
        if name.ends_with(".pack")
            && let Some(count) = *remaining
        {
            *remaining = count.checked_sub(1);
            if count == 0 {
                return done(Err(ObjectError::Unavailable("simulated failure".to_owned())));
            }
        }
        self.inner.put(name, content, done);
    }

    fn put_cached(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        if let Some(held) = &mut *self.held.lock().unwrap() {
            return held.push((name.to_owned(), content, done));
        }
        self.inner.put(name, content, done);
    }

    fn get(&self, object: &ObjectInfo, range: Range<u64>, done: ObjectCallback<Bytes>) {
        self.inner.get(object, range, done);
    }

    fn delete(&self, name: &str, done: ObjectCallback<()>) {
        self.inner.delete(name, done);
    }

    fn list(&self, directory: &str, done: ObjectCallback<Vec<ObjectInfo>>) {
        self.listings.lock().unwrap().push(directory.to_owned());
        self.inner.list(directory, done);
    }
}

/// Returns the options with which every write is staged at once, in an object of its own.
pub(super) fn forced() -> StagingOptions {
    StagingOptions {
        delay: Duration::ZERO,
        timeout: HOUR,
        quiet_bytes_per_second: 0,
        batch_bytes_min: 0,
        ..StagingOptions::default()
    }
}

pub(super) fn tier_options(seed: u64, staging: StagingOptions) -> TierOptions {
    TierOptions {
        object_bytes: 30_000,
        upload_concurrency: 3,
        cache_bytes: 4 << 20,
        delete_delay: Duration::ZERO,
        retry_interval: Duration::ZERO,
        new_namespace: seed.into(),
        staging,
        ..TierOptions::default()
    }
}

pub(super) fn options(store: &FaultyStore, tier: TierOptions) -> Options {
    Options {
        seed: tier.new_namespace,
        segment_bytes: 64 << 10,
        flush_threshold_segments: 2,
        tier: Some(Box::leak(Box::new(ObjectTier::new(Arc::new(store.clone()), tier)))),
        ..Options::default()
    }
}

pub(super) fn create_bucket_stream(log: LogId) -> [Op; 2] {
    let policy = RetentionPolicy { bucket_stream: Some(log.0), ..RetentionPolicy::default() };
    [Op::CreateLog { log, mode: WriteMode::Durable, first: 0 }, Op::SetRetention { log, policy }]
}

pub(super) fn submit(engine: &dyn Engine, write: WriteBatch) -> Outcome {
    let (sender, receiver) = mpsc::channel();
    engine.submit(write, Box::new(move |result| drop(sender.send(result))));
    receiver
}

/// Runs the stager until no write waits and the store has passed its test.
pub(super) fn finish_staging(node: &Node) {
    while let Some(pause) = node.journal.advance_staging() {
        assert!(pause < HOUR / 2, "a write would wait for {pause:?}");
        std::thread::sleep(pause);
    }
}

/// Returns the rows of the staged objects that have not been released.
pub(super) fn staged_rows(node: &Node) -> Vec<ObjectRow> {
    let mut rows = ObjectRow::all(&*node.journal).unwrap();
    rows.retain(|row| row.source == ObjectSource::Staging && row.delete_at_ms.is_none());
    rows
}

/// A node whose three logs are bucket streams.
struct Fixture {
    disk: SimFs,
    store: FaultyStore,
    tier: &'static ObjectTier,
    seed: u64,
    node: Node,
}

impl Fixture {
    fn new(staging: StagingOptions) -> Self {
        let mut fixture = Self::open(SimFs::new(1), FaultyStore::default(), 1, staging);
        fixture.node.commit(LOGS.into_iter().flat_map(create_bucket_stream).collect()).unwrap();
        fixture.node.uploader.step().unwrap();
        fixture
    }

    fn open(disk: SimFs, store: FaultyStore, seed: u64, staging: StagingOptions) -> Self {
        let options = options(&store, tier_options(seed, staging));
        let node = Node::with_options(&disk, options);
        Self { disk, store, tier: options.tier.unwrap(), seed, node }
    }

    /// Restarts the node with empty caches.
    fn crash(self) -> Self {
        Self::open(self.disk.crash(CrashModel::Power), self.store, self.seed + 1, forced())
    }

    fn submit(&self, offsets: Range<u64>) -> Outcome {
        let ops = offsets.map(|offset| record(LOG, offset)).collect();
        submit(&*self.node.journal, WriteBatch { ops, mode: WriteMode::Durable })
    }

    fn routed(&self, route: PayloadRoute) -> u64 {
        self.node.journal.routed_bytes(LOG).of(route)
    }

    fn objects(&self) -> BTreeMap<String, Bytes> {
        packs(&self.store.inner)
    }

    fn assert_has(&self, offsets: Range<u64>) {
        check_queries(&self.node, LOG, &Vec::from_iter(offsets), &mut Random::new(1));
    }

    /// Asserts that packs replace all staged objects, and that nothing outlasts the logs.
    fn assert_cleans_up(mut self) {
        self.node.settle();
        assert_eq!(staged_rows(&self.node), []);
        self.node.assert_no_orphans(&self.store.inner);

        self.node.commit(LOGS.map(Op::DropLog).into()).unwrap();
        self.node.settle();
        assert_eq!(Vec::from_iter(self.objects().into_keys()), [""; 0]);
        assert_eq!(self.tier.fault(), None);
    }

    fn is_on_disk(&self, offset: u64) -> bool {
        let names = self.disk.list("").unwrap();
        let mut files = names.iter().filter_map(|name| self.disk.contents(name));
        files.any(|content| position(&content, offset).is_some())
    }
}

#[test]
fn records_are_read_from_staged_objects_then_from_packs_and_never_reach_the_disk() {
    let fixture = Fixture::new(forced());
    for _ in 0..60 {
        fixture.node.append(LOG, 5).unwrap();
        fixture.node.journal.maintain();
    }
    assert_eq!(staged_rows(&fixture.node).len(), 60);
    assert!(!fixture.is_on_disk(0) && !fixture.is_on_disk(299));
    fixture.assert_has(0..300);

    let mut fixture = fixture.crash();
    fixture.assert_has(0..300);
    let staged = fixture.objects();
    fixture.node.uploader.step().unwrap();
    // Without maintenance, the placeholders stay in the data files and in the WAL.
    while fixture.node.uploader.step().unwrap() {}
    assert!(fixture.objects().keys().all(|name| !staged.contains_key(name)));

    let mut fixture = fixture.crash();
    assert_eq!(fixture.node.journal.tier_bounds(LOG).unwrap().evicted_end, 0);
    fixture.assert_has(0..300);
    fixture.node.settle();
    assert!(fixture.node.journal.tier_bounds(LOG).unwrap().evicted_end > 0);

    let fixture = fixture.crash();
    fixture.assert_has(0..300);
    fixture.assert_cleans_up();
}

#[test]
fn deleted_packs_share_one_listing_of_their_holders() {
    let mut fixture = Fixture::new(forced());
    (0..60).for_each(|_| fixture.node.append(LOG, 5).unwrap());
    fixture.node.settle();
    assert!(fixture.objects().len() >= 5);

    let listings = fixture.store.listings.clone();
    listings.lock().unwrap().clear();
    fixture.assert_cleans_up();
    let listings = listings.lock().unwrap();
    assert_eq!(listings.iter().filter(|it| it.starts_with("holders/")).count(), 1, "{listings:?}");
}

#[test]
fn sizes_and_read_limits_count_the_real_batches() {
    let fixture = Fixture::new(forced());
    for _ in 0..60 {
        fixture.node.append(LOG, 5).unwrap();
        fixture.node.journal.maintain();
    }

    let journal = &fixture.node.journal;
    let bytes = journal.bounds(LOG).unwrap().bytes;
    assert!((300 * 800..300 * 900).contains(&bytes), "{bytes} bytes");
    // The first offset is in a data file, and the second one in the WAL.
    for from in [0, 280] {
        assert_eq!(journal.read(LOG, from, LIMITS).unwrap().len(), 2, "from {from}");
    }
}

#[test]
fn placeholders_in_the_wal_count_as_local_at_their_own_size() {
    let fixture = Fixture::new(forced());
    (0..4).for_each(|_| fixture.node.append(LOG, 20).unwrap());

    let local = fixture.node.journal.stored_bytes()[&0].local;
    assert!((1..80 * 800 / 10).contains(&local), "{local} bytes");
}

#[test]
fn partial_read_continues_after_a_flushed_placeholder_without_live_records() {
    let fixture = Fixture::new(forced());
    for _ in 0..60 {
        fixture.node.append(LOG, 5).unwrap();
        fixture.node.journal.maintain();
    }
    fixture.node.commit(vec![Op::Delete { log: LOG, ranges: vec![5..10, 20..25] }]).unwrap();

    // The wanted part ends before the last offset of its batch.
    let batches = fixture.node.journal.read_part(LOG, 5..6, LIMITS).unwrap();
    assert_eq!(batches[0].base, 10);
}

#[test]
fn uncached_object_is_not_resident_and_its_outage_is_an_error() {
    let fixture = Fixture::new(forced());
    (0..2).for_each(|_| fixture.node.append(LOG, 5).unwrap());
    let read_at_once = |fixture: &Fixture| {
        let _scope = NonBlocking::enter();
        fixture.node.offsets(LOG).map(|offsets| offsets.len())
    };
    assert_eq!(read_at_once(&fixture), Ok(10), "the leader has cached its uploads");

    let fixture = fixture.crash();
    assert_eq!(read_at_once(&fixture), Err(ReadError::NotResident));
    fixture.store.inner.fail_after(0, false);
    assert!(matches!(fixture.node.offsets(LOG), Err(ReadError::Unreadable(_))));

    fixture.store.inner.recover();
    let (read, _) = Downloads::collect(1 << 20, || fixture.node.journal.read(LOG, 0, LIMITS));
    assert_eq!(read.unwrap().len(), 2);
}

#[test]
fn failing_store_fails_no_write_and_raises_a_fault_until_it_passes_a_test() {
    let fixture = Fixture::new(forced());
    fixture.store.inner.fail_after(0, true);
    fixture.node.append(LOG, 5).unwrap();
    while fixture.tier.fault().is_none() {
        std::thread::sleep(fixture.node.journal.advance_staging().unwrap());
    }
    fixture.node.append(LOG, 5).unwrap();
    assert!(fixture.tier.fault().unwrap().contains("bucket streams are being replicated"));
    assert!(fixture.routed(PayloadRoute::SlowStore) > 8_000);
    fixture.assert_has(0..10);

    fixture.store.inner.recover();
    finish_staging(&fixture.node);
    assert_eq!(fixture.tier.fault(), None);
    fixture.node.append(LOG, 5).unwrap();
    assert!(fixture.routed(PayloadRoute::Staged) > 4_000);
    fixture.assert_cleans_up();
}

#[test]
fn write_continues_without_a_hanging_upload_whose_object_is_deleted_after_its_arrival() {
    let mut fixture = Fixture::new(StagingOptions { timeout: Duration::ZERO, ..forced() });
    fixture.store.hold_uploads();
    fixture.node.append(LOG, 5).unwrap();
    assert!(fixture.is_on_disk(0) && fixture.routed(PayloadRoute::SlowStore) > 4_000);

    // A deletion that preceded the upload would leave the object behind.
    fixture.node.settle();
    for (name, content, done) in fixture.store.take_uploads() {
        fixture.store.inner.put(&name, content, done);
    }
    assert!(!fixture.objects().is_empty());
    fixture.assert_has(0..5);
    fixture.assert_cleans_up();
}

#[test]
fn writes_are_planned_after_their_uploads_and_in_order() {
    let fixture = Fixture::new(forced());
    fixture.store.hold_uploads();
    let outcomes = [fixture.submit(0..5), fixture.submit(5..10)];

    for (name, content, done) in fixture.store.take_uploads().into_iter().rev() {
        assert_eq!(fixture.node.journal.bounds(LOG).unwrap().end, 0);
        fixture.store.inner.put(&name, content, done);
    }
    assert!(outcomes.iter().all(|outcome| outcome.try_recv().unwrap().is_ok()));
    assert_eq!(staged_rows(&fixture.node).len(), 2);
    fixture.crash().assert_has(0..10);
}

#[test]
fn barrier_ends_the_wait_for_an_upload_only_if_it_is_durable() {
    for (mode, route) in
        [(WriteMode::Async, PayloadRoute::Staged), (WriteMode::Durable, PayloadRoute::Conflict)]
    {
        let fixture = Fixture::new(forced());
        fixture.store.hold_uploads();
        let append = fixture.submit(0..5);
        let barrier = submit(&*fixture.node.journal, WriteBatch { ops: Vec::new(), mode });
        let early_result = barrier.try_recv();
        assert_eq!(early_result.is_ok(), mode == WriteMode::Durable);

        for (name, content, done) in fixture.store.take_uploads() {
            fixture.store.inner.put(&name, content, done);
        }
        append.try_recv().unwrap().unwrap();
        early_result.or_else(|_| barrier.try_recv()).unwrap().unwrap();
        assert!(fixture.routed(route) > 4_000, "{mode:?}");
    }
}

#[test]
fn waiting_writes_are_replicated_before_their_backlog_stops_other_clients() {
    let fixture = Fixture::new(StagingOptions { backlog_bytes_max: u64::MAX, ..forced() });
    fixture.store.hold_uploads();

    let mut backlog_max = 0;
    for first in (0..100_000).step_by(1_000) {
        fixture.submit(first..first + 1_000);
        if fixture.routed(PayloadRoute::Memory) > 0 {
            break;
        }
        backlog_max = fixture.node.journal.pending_bytes();
    }
    assert!(
        (12 << 20..=storage::WAITING_BACKLOG_BYTES_MAX).contains(&backlog_max),
        "{backlog_max}"
    );
}

#[test]
fn object_of_a_write_that_a_crash_has_interrupted_is_deleted() {
    let fixture = Fixture::new(forced());
    fixture.node.append(LOG, 5).unwrap();
    fixture.store.hold_uploads();
    let outcome = fixture.submit(5..10);
    let (name, content, _) = fixture.store.take_uploads().remove(0);
    fixture.store.inner.set(&name, Some(content));

    let mut fixture = fixture.crash();
    assert!(outcome.try_recv().unwrap().is_err());
    fixture.node.settle();
    assert!(!fixture.objects().contains_key(&name));
    fixture.assert_has(0..5);
}

#[test]
fn writes_are_replicated_while_the_backlog_is_full() {
    let mut fixture = Fixture::new(StagingOptions { backlog_bytes_max: 6_000, ..forced() });
    (0..3).for_each(|_| fixture.node.append(LOG, 5).unwrap());
    assert_eq!(fixture.routed(PayloadRoute::Staged), 2 * fixture.routed(PayloadRoute::Backlog));
    assert_eq!(fixture.node.journal.lease_objects(), None);

    fixture.node.settle();
    fixture.node.append(LOG, 5).unwrap();
    assert_eq!(fixture.routed(PayloadRoute::Staged), 3 * fixture.routed(PayloadRoute::Backlog));
    fixture.assert_has(0..20);
}

#[test]
fn lost_staged_object_is_reported_stops_no_other_log_and_returns_or_is_purged() {
    for is_back in [false, true] {
        let fixture = Fixture::new(forced());
        for log in [LOG, LOG, LOG, LOGS[2]] {
            fixture.node.append(log, 5).unwrap();
        }
        let (name, content) = fixture.objects().into_iter().nth(1).unwrap();
        fixture.store.inner.set(&name, None);

        let mut fixture = fixture.crash();
        fixture.node.settle();
        let journal = fixture.node.journal.clone();
        assert_eq!(journal.lost_offsets(), [(LOG, 5..10)]);
        assert!(fixture.tier.fault().unwrap().contains(&name));
        assert!(matches!(fixture.node.offsets(LOG), Err(ReadError::Unreadable(_))));
        assert_eq!(journal.tier_bounds(LOGS[2]).unwrap().uploaded_end, 5);
        assert_eq!(staged_rows(&fixture.node).len(), 2);

        fixture.node.append(LOG, 5).unwrap();
        assert!(fixture.routed(PayloadRoute::Backlog) > 4_000);

        fixture.store.inner.set(&name, is_back.then_some(content));
        assert_eq!(journal.purge_lost(LOG, u64::MAX), Ok(if is_back { 0 } else { 5 }));
        fixture.node.settle();
        let kept = Vec::from_iter((0..20).filter(|offset| is_back || !(5..10).contains(offset)));
        assert_eq!(fixture.node.offsets(LOG), Ok(kept));
        assert_eq!(journal.lost_offsets(), []);
        fixture.assert_cleans_up();
    }
}

#[test]
fn lost_pack_loses_only_the_records_for_which_the_wal_has_placeholders() {
    let mut fixture = Fixture::new(StagingOptions { batch_bytes_min: 1_000, ..forced() });
    for count in [1, 5, 1, 5] {
        fixture.node.append(LOG, count).unwrap();
    }
    while fixture.node.uploader.step().unwrap() {}
    let [name] = &Vec::from_iter(fixture.objects().into_keys())[..] else { panic!("one pack") };
    fixture.store.inner.set(name, None);

    let mut fixture = fixture.crash();
    while fixture.node.uploader.step().unwrap() {}
    let journal = fixture.node.journal.clone();
    assert_eq!(journal.lost_offsets(), [(LOG, 1..6), (LOG, 7..12)]);
    assert!(matches!(fixture.node.offsets(LOG), Err(ReadError::Unreadable(_))));

    assert_eq!(journal.purge_lost(LOG, u64::MAX), Ok(10));
    assert_eq!(fixture.node.offsets(LOG), Ok(vec![0, 6]));
    fixture.assert_cleans_up();
}

#[test]
fn record_that_is_deleted_before_its_pass_leaves_the_store() {
    let mut fixture = Fixture::new(forced());
    fixture.node.append(LOG, 5).unwrap();
    fixture.node.commit(vec![Op::Delete { log: LOG, ranges: vec![0..1, 2..3] }]).unwrap();
    fixture.node.settle();

    assert!(fixture.objects().values().all(|content| position(content, 2).is_none()));
    assert_eq!(fixture.crash().node.offsets(LOG), Ok(vec![1, 3, 4]));
}

#[test]
fn cursor_behind_the_stored_records_keeps_no_staged_object() {
    let mut fixture = Fixture::new(forced());
    fixture.node.append(LOG, 5).unwrap();
    fixture.node.commit(vec![Op::Trim { log: LOG, first: 5 }]).unwrap();
    let state = Some(CursorState::default());
    fixture.node.commit(vec![Op::Cursor { name: "late".into(), log: LOG, state }]).unwrap();

    fixture.node.settle();
    assert_eq!(staged_rows(&fixture.node), []);
}

#[test]
fn recovery_image_has_the_placeholders_and_a_move_gets_the_records() {
    let fixture = Fixture::new(forced());
    (0..5).for_each(|_| fixture.node.append(LOG, 5).unwrap());
    // The pass of this node is not due for a minute.
    let tier = TierOptions { delete_delay: HOUR, ..tier_options(2, forced()) };
    let disk = fixture.disk.crash(CrashModel::Kill);
    let node = Node::with_options(&disk, options(&fixture.store, tier));

    let recovered = recover_first_image(node, &fixture.store.inner);
    assert_eq!((recovered.journal.damage(), staged_rows(&recovered).len()), (vec![], 5));
    let mut other = shard(&SimFs::new(3), &SimStore::default(), 4);
    copy_log(&recovered, &mut other, LOG);
    check_queries(&other, LOG, &Vec::from_iter(0..25), &mut Random::new(1));
}

#[test]
fn no_pack_is_committed_after_one_whose_upload_has_failed() {
    let mut fixture = Fixture::new(forced());
    (0..30).for_each(|_| fixture.node.append(LOG, 5).unwrap());
    *fixture.store.packs_until_failure.lock().unwrap() = Some(1);
    fixture.node.uploader.step().unwrap_err();

    let packed = fixture.node.journal.referenced_objects().unwrap();
    assert_eq!(packed.len(), 1);
    fixture.node.settle();
    let fixture = fixture.crash();
    fixture.assert_has(0..150);
    fixture.assert_cleans_up();
}

#[test]
fn step_that_fails_awaits_its_other_uploads_so_that_the_next_epoch_finds_them() {
    let mut fixture = Fixture::new(forced());
    (0..30).for_each(|_| fixture.node.append(LOG, 5).unwrap());
    let store = &fixture.store;
    let (sender, uploads) = mpsc::channel();
    *store.held_packs.lock().unwrap() = Some(sender);

    std::thread::scope(|scope| {
        let step = scope.spawn(|| fixture.node.uploader.step());
        let (_, _, refused) = uploads.recv().unwrap();
        let running = uploads.recv().unwrap();
        *store.held_packs.lock().unwrap() = None;
        refused(Err(ObjectError::Unavailable("simulated failure".to_owned())));

        // No event shows that the step waits. A busy machine can only hide a defect here.
        std::thread::sleep(Duration::from_millis(100));
        let has_waited = !step.is_finished();
        for (name, content, done) in std::iter::once(running).chain(uploads) {
            store.inner.put(&name, content, done);
        }
        step.join().unwrap().unwrap_err();
        assert!(has_waited, "the step has ended before its uploads");
    });
    fixture.assert_cleans_up();
}

/// Returns a client's batch with some records of [`LOG`].
fn client_batch(offsets: Range<u64>) -> Bytes {
    let record = |(delta, offset): (u64, u64)| batch::EncodedRecord {
        offset: delta,
        timestamp_ms: offset.cast_signed(),
        tail: tail(LOG, offset),
    };
    batch::build((0..).zip(offsets).map(record), batch::BuiltBy::Client)
}

fn append_batch(node: &Node, bytes: Bytes) {
    let body = Body::Batch { bytes, subject: subject(0), producer: None };
    let append = Append { log: LOG, body, targets: Vec::new(), dedup_id: None, rules: None };
    node.commit(vec![Op::Append(append)]).unwrap();
}

fn download(node: &Node, id: u64, length: usize) -> Result<DownloadedObject, String> {
    let (sender, receiver) = mpsc::channel();
    node.journal.download_staged(id, length as u32, Box::new(move |it| drop(sender.send(it))));
    receiver.try_recv().unwrap()
}

#[test]
fn unchanged_batch_of_a_leased_object_needs_no_further_upload() {
    let mut fixture = Fixture::new(forced());
    let (id, name) = fixture.node.journal.lease_objects().unwrap().objects.remove(0);
    let batches = [client_batch(0..2), client_batch(2..4), client_batch(4..6)];
    let content = Bytes::from(batches.concat());
    fixture.store.inner.set(&name, Some(content.clone()));

    // A new epoch must not take the leased object for an orphan, nor a pass release the open one.
    fixture.store.inner.fail_after(0, false);
    fixture.node.uploader.step().unwrap_err();
    fixture.store.inner.recover();
    fixture.node.settle();
    let object = download(&fixture.node, id, content.len()).unwrap();
    download(&fixture.node, id, content.len()).expect_err("an id is used once");
    let length = batches[0].len();
    append_batch(&fixture.node, object.content.slice(..length));
    fixture.node.settle();
    append_batch(&fixture.node, object.content.slice(length..2 * length));
    assert_eq!(Vec::from_iter(fixture.objects().into_keys()), [name]);

    append_batch(&fixture.node, batches[2].clone());
    assert_eq!(fixture.objects().len(), 2, "a copy can differ, so it is staged again");
    drop(object);
    let fixture = fixture.crash();
    fixture.assert_has(0..6);
    fixture.assert_cleans_up();
}

#[test]
fn object_of_an_expired_lease_is_refused_and_deleted() {
    let fixture = Fixture::new(StagingOptions { lease: Duration::ZERO, ..forced() });
    let (id, name) = fixture.node.journal.lease_objects().unwrap().objects.remove(0);
    let content = client_batch(0..2);
    fixture.store.inner.set(&name, Some(content.clone()));

    assert!(download(&fixture.node, id, content.len()).unwrap_err().contains("lease"));
    fixture.assert_cleans_up();
}

#[test]
fn leased_object_that_arrives_after_its_download_or_its_deletion_is_deleted() {
    let mut fixture = Fixture::new(forced());
    let lease = fixture.node.journal.lease_objects().unwrap();
    let content = client_batch(0..2);
    for (id, _) in &lease.objects[..2] {
        download(&fixture.node, *id, content.len()).unwrap_err();
    }
    download(&fixture.node, lease.objects[63].0 + 1, content.len()).expect_err("not leased");

    fixture.store.inner.set(&lease.objects[0].1, Some(content.clone()));
    fixture.node.settle();
    assert!(fixture.objects().is_empty());

    // Only the listing of the next epoch can find this one.
    fixture.store.inner.set(&lease.objects[1].1, Some(content));
    fixture.crash().assert_cleans_up();
}

#[test]
fn sync_of_the_queued_writes_neither_awaits_nor_cancels_an_upload() {
    let fixture = Fixture::new(forced());
    fixture.store.hold_uploads();
    let waiting = fixture.submit(0..3);

    let (sender, synced) = mpsc::channel();
    fixture.node.journal.sync_queued(Box::new(move |result| drop(sender.send(result))));
    synced.try_recv().unwrap().unwrap();
    assert!(waiting.try_recv().is_err());

    for (name, content, done) in fixture.store.take_uploads() {
        fixture.store.inner.put(&name, content, done);
    }
    waiting.try_recv().unwrap().unwrap();
    assert_eq!(fixture.routed(PayloadRoute::Conflict), 0);
    assert_ne!(fixture.routed(PayloadRoute::Staged), 0);
}
