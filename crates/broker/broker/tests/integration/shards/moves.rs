//! Moves of partitions between shards (ADR 148).

use std::sync::Arc;

use broker::ShardEngines;
use broker_api::{
    GroupPosition, MovePartition, Reply, Request, RequestError, Retention, ShardId, StreamRequest,
};
use model::record::DeliveryGuarantee::ExactlyOnce;
use storage::{Engine, LogId};

use super::cluster::{TestCluster, shard};
use super::relay::{HOME, live};
use crate::bucket_streams::bucket;
use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, TestConfig, conn, memory, message};
use crate::publish::{append, describe, name};
use crate::retention::{declaration, visible};
use crate::view_offsets::offsets;

const OLD: usize = 1;
const NEW: usize = 2;

/// Returns a cluster whose stream `t` has one record, on the home or on [`OLD`].
fn filled(on: usize) -> TestCluster {
    let engines = (0..3).map(|_| Arc::new(memory()) as Arc<dyn Engine>).collect();
    filled_with(engines, on, Retention::default())
}

fn filled_with(engines: Vec<Arc<dyn Engine>>, on: usize, retention: Retention) -> TestCluster {
    let mut small = TestCluster::disconnected(engines[..=on].to_vec(), TestConfig::default);
    small.heal();
    small.declare(declaration("t", "t", retention));
    produce(&mut small, on, "first");
    let mut cluster = TestCluster::disconnected(engines, TestConfig::default);
    cluster.heal();
    cluster
}

fn produce(cluster: &mut TestCluster, on: usize, value: &str) {
    let reply = cluster.request(on, conn(3), append(name("t"), &[value]));
    assert!(matches!(reply, Some(Reply::Appended(_))), "{reply:?}");
}

pub fn move_to(index: usize) -> StreamRequest {
    StreamRequest::Move(MovePartition { stream: "t".into(), partition: 0, to: Some(shard(index)) })
}

/// Starts a move and passes on some rounds of messages. Returns `false` if it has ended by then.
fn begin_move(cluster: &mut TestCluster, rounds: usize) -> bool {
    cluster.kernels[HOME].start(conn(4), move_to(NEW));
    pass_rounds(cluster, rounds)
}

/// Passes on some rounds of messages. Returns `false` if there were fewer.
pub fn pass_rounds(cluster: &mut TestCluster, rounds: usize) -> bool {
    (0..rounds).all(|_| {
        cluster.kernels.iter_mut().for_each(TestBroker::run_until_idle);
        cluster.pass_messages()
    })
}

fn publish(cluster: &mut TestCluster, value: &str) {
    let reply = cluster.request(HOME, conn(2), Request::Publish(message("t", value, ExactlyOnce)));
    assert!(matches!(reply, Some(Reply::Published(_))), "{reply:?}");
}

fn stored_records(cluster: &TestCluster, on: usize) -> u64 {
    (0..100).filter_map(|log| cluster.kernels[on].engine.bounds(LogId(log))).map(|it| it.end).sum()
}

#[test]
fn partition_moves_and_returns_while_a_subscriber_gets_each_record_once() {
    let mut cluster = filled(HOME);
    cluster.request(HOME, conn(1), broker_api::SessionRequest::Subscribe(live()));
    let mut expected = vec!["first"];
    for (to, other) in [(OLD, NEW), (NEW, OLD), (OLD, NEW)] {
        cluster.request(HOME, conn(4), move_to(to));
        produce(&mut cluster, to, "direct");
        publish(&mut cluster, "relayed");
        expected.extend(["direct", "relayed"]);
        assert_eq!(visible(&mut cluster.kernels[to], "t"), expected);
        cluster.advance_seconds(2);
        assert_eq!(stored_records(&cluster, other), 0);
    }
    assert_eq!(cluster.kernels[HOME].take(conn(1)), expected[1..]);
}

#[test]
fn move_of_a_bucket_stream_ends_the_waits_on_its_old_shard() {
    for from in [HOME, OLD] {
        let engines = [(); 3].map(|()| Arc::new(FaultyEngine::new()));
        let shared = engines.iter().map(|engine| engine.clone() as Arc<dyn Engine>).collect();
        let mut cluster = filled_with(shared, from, bucket(true));
        engines[from].take_ended_waits();

        cluster.request(HOME, conn(4), move_to(NEW));
        assert_ne!(engines[from].take_ended_waits(), 0);
    }
}

#[test]
fn empty_view_keeps_its_offsets_when_its_partition_moves() {
    let engines: Vec<_> = (0..3).map(|_| Arc::new(memory()) as Arc<dyn Engine>).collect();
    let mut small = TestCluster::disconnected(engines[..=HOME].to_vec(), TestConfig::default);
    small.heal();
    small.declare(declaration(
        "t",
        "t/#",
        Retention { max_records: Some(1), ..Retention::default() },
    ));
    let home = &mut small.kernels[HOME];
    home.publish(conn(2), "t/door", "open", ExactlyOnce);
    describe(home, name("t.door"), false);
    assert_eq!(offsets(home, "t.door", 0), [0, 1]);

    let mut cluster = TestCluster::disconnected(engines, TestConfig::default);
    cluster.heal();
    for to in [OLD, NEW] {
        for _ in 0..3 {
            publish(&mut cluster, "other");
        }
        cluster.advance_seconds(2);
        cluster.request(HOME, conn(4), move_to(to));
        cluster.advance_seconds(2);
        assert_eq!(offsets(&mut cluster.kernels[to], "t.door", 0), [1, 1]);
    }

    // No sweep precedes these moves, so only the watch knows the removed record.
    for (to, end) in [(OLD, 8), (NEW, 10)] {
        let door = Request::Publish(message("t/door", "closed", ExactlyOnce));
        cluster.request(HOME, conn(2), door);
        publish(&mut cluster, "other");
        cluster.request(HOME, conn(4), move_to(to));
        assert_eq!(offsets(&mut cluster.kernels[to], "t.door", 0), [end, end]);
        cluster.advance_seconds(2);
    }
}

#[test]
fn home_announces_a_move_once_before_it_returns_a_write() {
    let mut cluster = filled(OLD);
    let announcement = (conn(3), broker_api::ShardNotice::PartitionMoved.into());
    for to in [OLD, NEW] {
        cluster.request(HOME, conn(4), move_to(to));
        for is_first in [true, false] {
            cluster.request(HOME, conn(3), append(name("t"), &["x"]));
            let notices = std::mem::take(&mut cluster.kernels[HOME].sink.notices);
            assert_eq!(notices.contains(&announcement), is_first);
        }
    }
}

#[test]
fn move_completes_after_a_failover_of_any_shard_at_any_step() {
    for (from, failed) in [(HOME, HOME), (HOME, NEW), (OLD, HOME), (OLD, OLD), (OLD, NEW)] {
        for rounds in 1.. {
            let mut cluster = filled(from);
            if !begin_move(&mut cluster, rounds) {
                break;
            }
            cluster.restart(failed);
            cluster.heal();
            publish(&mut cluster, "second");
            cluster.advance_seconds(16);
            assert_eq!(
                visible(&mut cluster.kernels[NEW], "t"),
                ["first", "second"],
                "{from} {failed} {rounds}"
            );
        }
    }
}

#[test]
fn write_at_any_step_is_stored_once_or_returned() {
    for from in [HOME, OLD] {
        for rounds in 1.. {
            let mut cluster = filled(from);
            if !begin_move(&mut cluster, rounds) {
                break;
            }
            let reply = cluster.request(from, conn(3), append(name("t"), &["second"]));
            if matches!(reply, Some(Reply::Moved(..))) {
                produce(&mut cluster, NEW, "second");
            }
            assert_eq!(
                visible(&mut cluster.kernels[NEW], "t"),
                ["first", "second"],
                "{from} {rounds} {reply:?}"
            );
        }
    }
}

#[test]
fn move_includes_an_append_that_waits_for_the_bucket() {
    for from in [HOME, OLD] {
        let engines = [(); 3].map(|()| Arc::new(FaultyEngine::new()));
        let shared = engines.iter().map(|engine| engine.clone() as Arc<dyn Engine>).collect();
        let mut cluster = filled_with(shared, from, bucket(true));

        let engine = &engines[from];
        engine.begin_staging();
        let request_id = cluster.kernels[from].start(conn(3), append(name("t"), &["second"]));
        cluster.settle();
        assert!(!cluster.kernels[from].sink.replies.contains_key(&request_id), "{from}");

        cluster.request(HOME, conn(4), move_to(NEW));
        // If the append still waits, its upload ends after the move.
        engine.end_staging();
        cluster.settle();

        let reply = cluster.kernels[from].sink.replies.remove(&request_id);
        assert!(matches!(reply, Some(Reply::Appended(_))), "{from} {reply:?}");
        assert_eq!(visible(&mut cluster.kernels[NEW], "t"), ["first", "second"], "{from}");
    }
}

#[test]
fn detached_shards_keep_a_partition_if_one_has_stopped_at_an_earlier_step() {
    for (from, behind) in [(HOME, HOME), (OLD, HOME), (OLD, OLD), (OLD, NEW)] {
        for rounds in 0.. {
            let mut early = filled(from);
            let mut late = filled(from);
            if !begin_move(&mut early, rounds) {
                break;
            }
            begin_move(&mut late, usize::MAX);
            // A new shard that is behind has the records only if the old one is no further.
            let source =
                |at| if at == behind || (behind, at) == (NEW, OLD) { &early } else { &late };
            let engines: Vec<_> = (0..3).map(|at| source(at).kernels[at].engine.clone()).collect();
            let mut all: ShardEngines = (0..3).map(shard).zip(engines.clone()).collect();
            all.insert(ShardId::META, Arc::new(memory()));
            broker::reconcile_shards(&all).unwrap();
            let mut cluster = TestCluster::disconnected(engines, TestConfig::default);
            cluster.heal();
            cluster.advance_seconds(3);
            publish(&mut cluster, "second");
            let counts = [OLD, NEW].map(|on| stored_records(&cluster, on));
            assert!(matches!(counts, [2, 0] | [0, 2]), "{from} {behind} {rounds} {counts:?}");
        }
    }
}

#[test]
fn forced_promotion_at_any_step_keeps_the_records_and_skips_the_offsets_once() {
    for from in [HOME, OLD] {
        for rounds in 1.. {
            let mut lost = filled(from);
            if !begin_move(&mut lost, rounds) {
                break;
            }
            let engines: Vec<_> = (0..3).map(|at| lost.kernels[at].engine.clone()).collect();
            let moved = broker::completed_moves(&engines[HOME], shard(HOME)).unwrap();
            for (at, engine) in engines.iter().enumerate() {
                broker::promote_shard(engine, shard(at), &[0, 1, 2, 3], true, &moved).unwrap();
            }
            let mut cluster = TestCluster::disconnected(engines, TestConfig::default);
            cluster.heal();
            cluster.advance_seconds(16);
            publish(&mut cluster, "second");
            let values = visible(&mut cluster.kernels[NEW], "t");
            assert_eq!(values, ["first", "second"], "{from} {rounds}");
            assert_eq!(stored_records(&cluster, NEW), 1_000_000_002, "{from} {rounds}");
        }
    }
}

/// Returns a cluster after a forced promotion, whose stream `t` has one record on [`OLD`].
fn promoted() -> TestCluster {
    let lost = filled(OLD);
    let engines: Vec<_> = (0..3).map(|at| lost.kernels[at].engine.clone()).collect();
    for (at, engine) in engines.iter().enumerate() {
        broker::promote_shard(engine, shard(at), &[0, 1, 2, 3], true, &[]).unwrap();
    }
    let mut cluster = TestCluster::disconnected(engines, TestConfig::default);
    cluster.heal();
    cluster.advance_seconds(2);
    cluster
}

#[test]
fn home_does_not_count_the_offsets_that_a_remote_partition_has_skipped() {
    let lags = |cluster: &TestCluster| {
        let _scope = storage::NonBlocking::enter();
        let positions =
            [0, 1, 7].map(|offset| GroupPosition { stream: "t".into(), partition: 0, offset });
        Vec::from_iter(
            cluster.kernels[HOME].inner.lags_at(&positions).iter().map(|lag| lag.records),
        )
    };

    let mut cluster = promoted();
    assert_eq!(lags(&cluster), [1, 0, 0]);
    produce(&mut cluster, OLD, "second");
    cluster.advance_seconds(2);
    assert_eq!(lags(&cluster), [2, 1, 1]);
}

#[test]
fn move_to_the_home_or_to_an_unknown_shard_is_refused() {
    let mut cluster = filled(OLD);
    for to in [HOME, 9] {
        let reply = cluster.request(HOME, conn(4), move_to(to));
        assert!(matches!(reply, Some(Reply::Error(RequestError::InvalidRecord(_)))), "{reply:?}");
    }
}

#[test]
fn balancer_spreads_only_plain_topics_without_receivers() {
    let cases = [
        ("t", 0, false, true),
        ("t", 0, true, false),
        ("t", 1, false, false),
        ("t/#", 0, false, true),
    ];
    for case @ (filter, dedup_window_ms, is_subscribed, moves) in cases {
        let engines: Vec<_> = (0..2).map(|_| Arc::new(memory()) as Arc<dyn Engine>).collect();
        let mut small = TestCluster::disconnected(engines[..1].to_vec(), TestConfig::default);
        small.heal();
        let mut stream = declaration("t", filter, Retention::default());
        stream.partitions = 2;
        stream.options.dedup_window_ms = dedup_window_ms;
        small.declare(stream);
        let mut cluster = TestCluster::disconnected(engines, TestConfig::default);
        cluster.heal();
        if is_subscribed {
            cluster.request(HOME, conn(1), broker_api::SessionRequest::Subscribe(live()));
        }
        let logs = |cluster: &TestCluster| {
            (0..100).filter_map(|log| cluster.kernels[OLD].engine.bounds(LogId(log))).count()
        };
        let before = logs(&cluster);
        cluster.start_balancer();
        cluster.advance_seconds(8);
        assert_eq!(logs(&cluster) > before, moves, "{case:?}");
        let reply = cluster.request(HOME, conn(4), move_to(OLD));
        assert!(matches!(reply, Some(Reply::Done)), "{case:?}: {reply:?}");
        assert!(logs(&cluster) > before, "a manual move has no effect: {case:?}");
    }
}
