//! The placement of streams, the copy of the catalog, and the figures of remote partitions.

use std::sync::Arc;

use broker::StreamSummary;
use broker_api::{
    AckLevel, AddPartitions, Alter, Append, ConnId, Declared, Notice, PlacementChange, Publish,
    Reply, Request, RequestError, Retention, ShardNotice, ShardRequest, StreamDeclaration,
    StreamOptions, StreamRequest, StreamWrite, ViewDeclaration, WriteRequest,
};
use model::filter::Filter;
use model::record::DeliveryGuarantee::AtLeastOnce;
use storage::{Engine, LogId};

use super::cluster::{TestCluster, shard};
use crate::authorization::stream;
use crate::bucket_streams::{alteration, bucket, bucket_logs};
use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestConfig, conn, memory, message};
use crate::publish::{append, name, read_from, records};

const CLIENT: ConnId = ConnId { worker: 1, slot: 9, generation: 1 };

fn partitioned(name: &'static str, partitions: u32) -> StreamDeclaration {
    StreamDeclaration { partitions, ..stream(name) }
}

fn capturing(name: &'static str, filter: &'static str) -> StreamDeclaration {
    StreamDeclaration { filters: vec![Filter::mqtt(&filter.into()).unwrap()], ..stream(name) }
}

pub fn append_to(stream: &str, partition: u32, values: &[&str]) -> Request {
    let Request::Write(WriteRequest::Append(append)) = append(name(stream), values) else {
        unreachable!()
    };
    Request::Write(WriteRequest::Append(Append { partition, ..append }))
}

fn captured(subject: &str, body: &str) -> Request {
    Request::Publish(Publish {
        ack_level: AckLevel::Captured,
        ..message(subject, body, AtLeastOnce)
    })
}

/// Returns the index of the kernel that a reply names.
fn moved_to(reply: Option<Reply>) -> u16 {
    let Some(Reply::Moved(to, _)) = reply else { panic!("{reply:?}") };
    to.map_or(0, |shard| shard.0 - 1)
}

fn summary(cluster: &mut TestCluster, name: &'static str) -> StreamSummary {
    cluster.kernels[0].with_handle(CLIENT, |handle| handle.stream(CLIENT, &name.into())).unwrap()
}

/// Returns the number of logs that an engine has besides the five of a host's internal streams.
fn hosted_logs(engine: &dyn Engine) -> usize {
    (6..100).filter(|log| engine.bounds(LogId(*log)).is_some()).count()
}

fn take_placements(cluster: &mut TestCluster, watcher: ConnId) -> Vec<String> {
    let notices = cluster.kernels[0].sink.notices.extract_if(.., |(to, _)| *to == watcher);
    let mut all = Vec::new();
    for (_, notice) in notices {
        let Notice::Shard(notice) = notice else { continue };
        let ShardNotice::Placement { changes, is_complete, .. } = *notice else { continue };
        all.extend(changes.iter().map(|change| match change {
            PlacementChange::Put(put) => {
                let shards: Vec<u16> = put.shards.iter().map(|shard| shard.0).collect();
                format!("{} {shards:?}", String::from_utf8_lossy(&put.name))
            }
            PlacementChange::Remove(_) => "removed".to_owned(),
            PlacementChange::PushSubject(subject, _) => subject.to_string(),
        }));
        all.extend(is_complete.then(|| "complete".to_owned()));
    }
    all
}

#[test]
fn twelve_partitions_are_spread_evenly_and_served_by_their_shards() {
    let mut cluster = TestCluster::new(3);
    let status = cluster.declare(partitioned("orders", 12));
    for (index, kernel) in (1..).zip(&cluster.kernels[1..=3]) {
        assert_eq!(status.shards.iter().filter(|placed| **placed == shard(index)).count(), 4);
        assert_eq!(hosted_logs(&*kernel.engine), 4);
    }
    for (partition, owner) in (0..).zip(&status.shards) {
        for index in 0..=3 {
            let reply = cluster.request(index, CLIENT, append_to("orders", partition, &["x"]));
            match shard(index) == *owner {
                true => assert!(matches!(reply, Some(Reply::Appended(at)) if at.base_offset == 0)),
                false => assert_eq!(moved_to(reply), owner.0 - 1),
            }
        }
    }
    assert_eq!(moved_to(cluster.request(1, CLIENT, append_to("unknown", 0, &["x"]))), 0);
    assert_eq!(moved_to(cluster.request(0, CLIENT, read_from(name("orders"), 0, 0))), 1);
}

#[test]
fn repeated_message_id_is_recognized_from_every_connection_and_kernel() {
    let mut cluster = TestCluster::new(2);
    cluster.declare(partitioned("orders", 6));
    let write = StreamWrite { message_id: Some("a".into()), ..StreamWrite::default() };
    for slot in 0..12 {
        let Request::Publish(mut publish) = captured("orders", "x") else { unreachable!() };
        publish.extras.to_mut().stream_write = Some(Box::new(write.clone()));
        let client = ConnId { slot, ..CLIENT };
        let mut reply = cluster.request(slot as usize % 3, client, Request::Publish(publish));
        if let Some(Reply::Moved(Some(to), request)) = reply {
            reply = cluster.request(usize::from(to.0 - 1), client, *request);
        }
        let Some(Reply::Stored(stored)) = reply else { panic!("{reply:?}") };
        assert_eq!((stored.partition, stored.offset, stored.duplicate), (0, 0, slot > 0));
    }
}

#[test]
fn added_partitions_even_out_the_shards() {
    let mut cluster = TestCluster::new(3);
    cluster.declare(partitioned("orders", 2));
    let add = AddPartitions { stream: name("orders"), total: 3, dry_run: false };
    let reply = cluster.request(0, CLIENT, StreamRequest::AddPartitions(add));
    let Some(Reply::Declared(Declared::Stream(status))) = reply else { panic!("{reply:?}") };
    assert_eq!(status.shards, [1, 2, 3].map(shard));
    let reply = cluster.request(3, CLIENT, append_to("orders", 2, &["x"]));
    assert!(matches!(reply, Some(Reply::Appended(_))), "{reply:?}");
}

#[test]
fn stream_with_a_home_setting_stays_at_home_and_a_spread_one_cannot_get_it() {
    let mut cluster = TestCluster::new(2);
    let options = StreamOptions { no_ack: true, ..StreamOptions::default() };
    let status = cluster.declare(StreamDeclaration { options: options.clone(), ..stream("home") });
    assert_eq!(status.shards, [shard(0)]);
    assert_eq!(moved_to(cluster.request(1, CLIENT, append_to("home", 0, &["x"]))), 0);
    cluster.declare(stream("spread"));
    let stream = name("spread");
    let retention = Retention::default();
    let alter = Alter { stream, retention, filters: None, options: Some(options), dry_run: false };
    let reply = cluster.request(0, CLIENT, StreamRequest::Alter(Box::new(alter)));
    assert!(matches!(reply, Some(Reply::Error(RequestError::InvalidRecord(_)))), "{reply:?}");
}

#[test]
fn changed_retention_applies_on_the_shard_of_the_partition() {
    let mut cluster = TestCluster::new(1);
    cluster.declare(stream("orders"));
    let stream = name("orders");
    let retention = Retention { max_records: Some(1), ..<_>::default() };
    let alter = Alter { stream, retention, filters: None, options: None, dry_run: false };
    cluster.request(0, CLIENT, StreamRequest::Alter(Box::new(alter))).unwrap();
    for value in ["a", "b"] {
        cluster.request(1, CLIENT, append_to("orders", 0, &[value]));
    }
    cluster.advance_seconds(1);
    let bounds = summary(&mut cluster, "orders").partitions[0];
    assert_eq!((bounds.first, bounds.end, bounds.records), (1, 2, 1));
}

#[test]
fn bucket_setting_reaches_the_logs_on_all_shards() {
    let mut cluster = TestCluster::new(3);
    cluster.declare(partitioned("orders", 12));
    for (is_bucket_stream, logs) in [(true, [0, 4, 4, 4]), (false, [0; 4])] {
        cluster.request(0, CLIENT, alteration("orders", bucket(is_bucket_stream))).unwrap();
        assert_eq!([0, 1, 2, 3].map(|index| bucket_logs(&*cluster.kernels[index].engine)), logs);
    }
}

#[test]
fn declaration_waits_for_an_unreachable_shard_only_once() {
    let mut cluster = TestCluster::new(2);
    cluster.isolate(2);
    let declare = Request::Stream(StreamRequest::Declare(Box::new(partitioned("orders", 2))));
    let id = cluster.kernels[0].start(CLIENT, declare);
    cluster.advance_seconds(2);
    assert!(!cluster.kernels[0].sink.replies.contains_key(&id));
    cluster.advance_seconds(2);
    assert!(matches!(cluster.kernels[0].sink.replies.remove(&id), Some(Reply::Declared(_))));
    assert!(cluster.kernels[0].stats().shard_changes_late > 0);
    assert_eq!(cluster.declare(partitioned("later", 2)).shards, [shard(1); 2]);
    cluster.heal();
    let reply = cluster.request(2, CLIENT, append_to("orders", 1, &["x"]));
    assert!(matches!(reply, Some(Reply::Appended(_))), "{reply:?}");
}

#[test]
fn partition_is_served_after_a_restart_while_the_home_is_down() {
    let mut cluster = TestCluster::new(1);
    cluster.declare(stream("orders"));
    cluster.request(1, CLIENT, append_to("orders", 0, &["a"]));
    cluster.restart(1);
    cluster.request(1, CLIENT, append_to("orders", 0, &["b"]));
    let read = records(cluster.request(1, CLIENT, read_from(name("orders"), 0, 0)));
    assert_eq!(read, [(0, "a".to_owned()), (1, "b".to_owned())]);
}

#[test]
fn stream_that_was_replaced_during_an_outage_loses_its_records() {
    let mut cluster = TestCluster::new(1);
    cluster.declare(stream("orders"));
    cluster.request(1, CLIENT, append_to("orders", 0, &["old"]));
    cluster.isolate(1);
    cluster.request(0, CLIENT, StreamRequest::Delete(name("orders")));
    cluster.advance_seconds(25);
    cluster.declare(stream("orders"));
    cluster.restart(0);
    cluster.heal();
    assert_eq!(hosted_logs(&*cluster.kernels[1].engine), 1);
    assert_eq!(records(cluster.request(1, CLIENT, read_from(name("orders"), 0, 0))), []);
    assert_eq!(cluster.kernels[0].engine.scan("removed_streams", b"", 9).len(), 1);
    cluster.advance_seconds(10);
    assert_eq!(cluster.kernels[0].engine.scan("removed_streams", b"", 9), []);
}

#[test]
fn records_are_kept_if_the_home_lacks_a_stream_without_a_tombstone() {
    let mut cluster = TestCluster::new(1);
    cluster.declare(stream("orders"));
    cluster.kernels[0].engine = Arc::new(memory());
    cluster.restart(0);
    cluster.heal();
    assert_eq!(moved_to(cluster.request(1, CLIENT, append_to("orders", 0, &["x"]))), 0);
    assert_eq!(hosted_logs(&*cluster.kernels[1].engine), 1);
}

#[test]
fn copy_is_completed_after_its_write_has_failed() {
    let faulty = Arc::new(FaultyEngine::new());
    let engines: Vec<Arc<dyn Engine>> = vec![Arc::new(memory()), faulty.clone()];
    let mut cluster = TestCluster::disconnected(engines, TestConfig::default);
    cluster.heal();
    faulty.set_busy(true);
    cluster.request(0, CLIENT, StreamRequest::Declare(Box::new(stream("orders"))));
    assert_eq!(hosted_logs(&*faulty), 0);
    faulty.set_busy(false);
    cluster.heal();
    let reply = cluster.request(1, CLIENT, append_to("orders", 0, &["x"]));
    assert!(matches!(reply, Some(Reply::Appended(_))), "{reply:?}");
}

#[test]
fn stream_is_deleted_while_the_disks_are_full() {
    let faulty = [(); 2].map(|()| Arc::new(FaultyEngine::new()));
    let engines = faulty.iter().map(|engine| engine.clone() as Arc<dyn Engine>).collect();
    let mut cluster = TestCluster::disconnected(engines, TestConfig::default);
    cluster.heal();
    cluster.declare(stream("orders"));
    faulty.iter().for_each(|engine| engine.set_full(true));
    let reply = cluster.request(0, CLIENT, StreamRequest::Delete(name("orders")));
    assert!(matches!(reply, Some(Reply::Deleted(_))), "{reply:?}");
    assert_eq!(hosted_logs(&*faulty[1]), 0);
}

#[test]
fn large_catalog_is_copied_in_pages_and_within_the_window() {
    let mut cluster = TestCluster::new(1);
    cluster.isolate(1);
    cluster.request(0, CLIENT, StreamRequest::Declare(Box::new(stream("first"))));
    cluster.advance_seconds(4);
    let options = StreamOptions { metadata: vec![0; 20_000].into(), ..StreamOptions::default() };
    for number in 0..600 {
        let name = format!("s{number}").into();
        let options = options.clone();
        cluster.declare(StreamDeclaration { name, options, ..stream("") });
    }
    cluster.heal();
    assert_eq!(cluster.kernels[1].tenants.stored_partitions(), 601);
    assert_eq!(cluster.kernels[0].tenants.stored_partitions(), 0);
}

#[test]
fn watcher_gets_all_placements_and_then_the_changes() {
    let mut cluster = TestCluster::new(2);
    cluster.declare(capturing("sensors", "sensors/#"));
    cluster.restart(0);
    cluster.heal();
    let watcher = conn(20);
    cluster.request(0, watcher, ShardRequest::WatchPlacement);
    assert_eq!(take_placements(&mut cluster, watcher), ["sensors [2]", "complete"]);
    cluster.declare(stream("orders"));
    let view =
        ViewDeclaration { name: "all".into(), filter: Filter::mqtt(&"sensors/+".into()).unwrap() };
    cluster.request(0, CLIENT, StreamRequest::DeclareView(view));
    cluster.request(0, CLIENT, StreamRequest::Delete(name("orders")));
    let expected = ["orders [3]", "all [1, 1, 1, 1, 1, 1, 1, 1, 2]", "removed"];
    assert_eq!(take_placements(&mut cluster, watcher), expected);
}

#[test]
fn view_exists_only_if_the_other_shard_has_its_subject() {
    let mut cluster = TestCluster::new(1);
    cluster.declare(capturing("sensors", "sensors/#"));
    assert!(cluster.kernels[0].on_connect(CLIENT, 1883, false));
    assert_eq!(moved_to(cluster.request(0, CLIENT, captured("sensors/a", "x"))), 1);
    assert_eq!(moved_to(cluster.request(1, CLIENT, captured("other", "x"))), 0);
    let reply = cluster.request(1, CLIENT, captured("sensors/a", "x"));
    assert!(matches!(reply, Some(Reply::Stored(_))), "{reply:?}");
    let describe = || {
        let streams = Some(vec![name("sensors.a"), name("sensors.b")]);
        Request::Stream(StreamRequest::Describe { streams, create: false })
    };
    let Some(Reply::Streams(found)) = cluster.request(0, CLIENT, describe()) else { panic!() };
    assert_eq!(
        (&found[0].shards, &found[1].error),
        (&vec![shard(1)], &Some(RequestError::NotFound))
    );
    let read = records(cluster.request(1, CLIENT, read_from(name("sensors.a"), 0, 0)));
    assert_eq!(read, [(0, "x".to_owned())]);

    cluster.request(0, CLIENT, StreamRequest::Delete(name("sensors.a")));
    let Some(Reply::Streams(found)) = cluster.request(0, CLIENT, describe()) else { panic!() };
    assert_eq!(found[0].error, Some(RequestError::NotFound), "the records were purged");
}

#[test]
fn admin_reader_gets_the_records_of_a_remote_partition() {
    let mut cluster = TestCluster::new(1);
    cluster.declare(stream("orders"));
    cluster.request(1, CLIENT, append_to("orders", 0, &["a", "b", "c"]));
    let home = &mut cluster.kernels[0];
    let reader =
        home.with_handle(CLIENT, |handle| handle.partition_reader(CLIENT, &name("orders"), 0));
    let reader = reader.unwrap();
    let thread = std::thread::spawn(move || (reader.last(2).unwrap(), reader.bounds()));
    while !thread.is_finished() {
        cluster.settle();
    }
    let ((messages, next), bounds) = thread.join().unwrap();
    assert_eq!(messages.iter().map(|(offset, _)| *offset).collect::<Vec<_>>(), [1, 2]);
    assert_eq!((next, bounds), (3, (0, 3)));
}
