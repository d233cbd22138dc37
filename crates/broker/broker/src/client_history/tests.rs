//! Tests of the merging, the limits and the problems of the client history.

use broker_api::DisconnectReason;
use model::budget::MemoryBudget;

use super::problems::ClientProblem;
use super::record::HistoryEventKind::{self, Connected, Denied, Disconnected, Refused};
use super::record::{ConnectSettings, HistoryEvent, RefusalCause};
use super::*;

const DAY_MS: i64 = 86_400_000;
const WRONG_PASSWORD: HistoryEventKind = Refused(RefusalCause::WrongPassword);

struct Fixture {
    history: ClientHistory,
    engine: storage::memory::MemoryEngine,
    now_ms: i64,
}

impl Fixture {
    /// Creates a history whose logs have a limit of 4,000 bytes.
    fn new() -> Self {
        let budget = MemoryAccount::new(MemoryBudget::new(400_000).into());
        Self {
            history: ClientHistory::new(budget.into(), ClientHistoryOptions::default()),
            engine: Default::default(),
            now_ms: 0,
        }
    }

    fn add(&mut self, name: &str, user: &str, kind: HistoryEventKind) {
        self.now_ms += 1_000;
        self.history.add(name, HistoryEvent::new(kind, self.now_ms, user, "").into());
    }

    fn submit(&self, ops: Option<Vec<Op>>) {
        start_tenant_write(&self.engine, ops.expect("records wait")).wait().expect("it is stored");
    }

    fn store(&mut self, name: &str, user: &str, kind: HistoryEventKind) {
        self.history.renew_refusal_rate();
        self.add(name, user, kind);
        self.submit(self.history.begin_write(&self.engine));
        self.history.end_write(true);
        self.compact(&[]);
    }

    /// Runs a compaction if one is due. Returns `true` if it has written anything.
    fn compact(&self, online: &[&str]) -> bool {
        let Some(compaction) = self.history.begin_compaction() else { return false };
        let online = online.iter().map(|name| (*name).to_owned()).collect();
        let ops = self.history.compact(&self.engine, compaction, &online);
        let has_written = !ops.is_empty();
        if has_written {
            self.submit(Some(ops));
        }
        self.history.end_write(true);
        has_written
    }

    /// Sweeps on a later day until no log is due. Returns the number of rewritten logs.
    fn sweep_on_day(&mut self, day: i64, online: &[&str]) -> usize {
        self.now_ms = day * DAY_MS;
        let mut rewritten = 0;
        while self.history.plan_expiry(&self.engine, self.now_ms) {
            rewritten += usize::from(self.compact(online));
        }
        rewritten
    }

    /// Returns the number of entries that the log of a name has for it.
    fn stored_entries(&self, name: &str) -> usize {
        let log = log_of(name);
        let is_wanted = |other: &[u8]| other == name.as_bytes();
        let entries = logs::read(&self.engine, log, logs::offsets(&self.engine, log), &is_wanted);
        entries.expect("it is readable").len()
    }

    fn reconnect(&mut self, name: &str, ids: std::ops::Range<u32>, reason: DisconnectReason) {
        for id in ids {
            self.store(name, "fleet", Connected(id));
            self.store(name, "fleet", Disconnected(id, reason));
        }
    }

    fn record(&self, name: &str) -> ClientRecord {
        self.history.find(&self.engine, name).expect("it is readable").unwrap_or_default()
    }

    fn problems(&self, name: &str) -> Vec<ClientProblem> {
        self.record(name).problems(self.now_ms).into_iter().map(|(problem, _)| problem).collect()
    }
}

#[test]
fn history_counts_event_once_in_every_stage_of_its_write() {
    let mut fixture = Fixture::new();
    fixture.store("pump", "", Denied);
    fixture.add("pump", "", Denied);
    let count = || fixture.record("pump").events[0].count;
    assert_eq!(count(), 2);

    fixture.history.begin_write(&fixture.engine);
    assert_eq!(count(), 2);
    fixture.history.end_write(false);
    assert_eq!(count(), 2);

    fixture.submit(fixture.history.begin_write(&fixture.engine));
    assert_eq!(count(), 2);
    fixture.history.end_write(true);
    assert_eq!((count(), fixture.history.memory()), (2, 0));
}

#[test]
fn history_keeps_quiet_clients_when_others_flood_it() {
    let mut fixture = Fixture::new();
    fixture.reconnect("pump", 0..2, DisconnectReason::Timeout);
    fixture.store("valve", "other", Connected(0));
    fixture.reconnect("flapping", 0..500, DisconnectReason::Normal);
    for number in 0..4_000 {
        fixture.store(&format!("stranger-{number}"), "", WRONG_PASSWORD);
        fixture.store(&format!("random-{number}"), "fleet", Connected(number));
    }
    for number in 0..30 {
        fixture.store("pump", &format!("guess-{number}"), WRONG_PASSWORD);
    }

    let names = ["pump", "valve", "flapping", "stranger-0", "random-0", "stranger-3999"];
    assert_eq!(names.map(|name| fixture.record(name).events.len()), [4 + 5, 1, 20, 0, 0, 1]);
}

#[test]
fn history_keeps_room_for_accepted_clients_when_nothing_is_written() {
    let mut fixture = Fixture::new();
    (0..100).for_each(|number| fixture.add(&format!("stranger-{number}"), "", WRONG_PASSWORD));
    fixture.add("pump", "", Connected(1));
    assert!(fixture.history.take_dropped().without_room > 80);
    assert_eq!(fixture.record("pump").events.len(), 1);
}

#[test]
fn flood_of_refusals_is_written_at_a_limited_rate_and_hides_no_other_address() {
    let mut fixture = Fixture::new();
    fixture.history.budget = MemoryAccount::new(MemoryBudget::new(1 << 30).into()).into();
    let refuse = |name: &str, host: u8| {
        let event = HistoryEvent::new(WRONG_PASSWORD, 0, "", "");
        let address = Some([10, 0, 0, host].into());
        fixture.history.add(name, HistoryEvent { address, ..event }.into());
    };
    let flood = |second: u32| {
        fixture.history.renew_refusal_rate();
        (0..2_000).for_each(|number| refuse(&format!("{second}-{number:0250}"), 1));
        fixture.history.take_waiting().iter().map(|(name, _)| name.len()).sum::<usize>()
    };

    assert!((REFUSAL_BURST_BYTES / 2..=REFUSAL_BURST_BYTES).contains(&flood(0)));
    assert!((1..=2 * REFUSAL_BYTES_PER_SWEEP).contains(&flood(1)));
    assert!(fixture.history.take_dropped().above_rate > 2_900);

    let other = (2..).find(|host| {
        group_of(Some([10, 0, 0, *host].into())) != group_of(Some([10, 0, 0, 1].into()))
    });
    refuse("pump", other.expect("there are several groups"));
    assert_eq!(fixture.record("pump").events.len(), 1);
}

#[test]
fn sweeps_write_less_often_when_events_never_stop() {
    let mut fixture = Fixture::new();
    assert!(!fixture.history.on_sweep());
    fixture.add("pump", "", Denied);
    let writes = |sweeps| (0..sweeps).map(|_| u32::from(fixture.history.on_sweep())).sum::<u32>();
    assert_eq!(writes(60), 60);
    writes(60);
    assert_eq!(writes(100), 10);
}

#[test]
fn shared_id_needs_fourth_takeover_and_lasts_one_day() {
    let mut fixture = Fixture::new();
    fixture.reconnect("pump", 0..3, DisconnectReason::TakenOver);
    assert_eq!(fixture.problems("pump"), []);
    fixture.reconnect("pump", 3..9, DisconnectReason::TakenOver);
    assert_eq!(fixture.problems("pump"), [ClientProblem::SharedId]);
    fixture.now_ms += 86_400_000;
    assert_eq!(fixture.problems("pump"), []);
}

#[test]
fn takeovers_of_bad_link_are_told_from_those_of_several_devices() {
    use ClientProblem::{Reconnecting, SharedId};

    // The seconds between takeovers, and the address of each replaced connection.
    let cases = [
        (1, "aa", None),
        (1, "aba", None),
        (300, "aaaaaaaaaa", None),
        (90, "aaaaa", Some(Reconnecting)),
        (90, "abcdefghij", Some(Reconnecting)),
        (30, "aaaa", Some(SharedId)),
        (1, "abcdefghij", Some(SharedId)),
        (120, "aaaaaaaa", Some(SharedId)),
        (120, "abababab", Some(SharedId)),
    ];
    for (seconds, hosts, expected) in cases {
        let mut fixture = Fixture::new();
        for (id, host) in (0..).zip(hosts.bytes()) {
            fixture.now_ms += seconds * 1_000;
            for kind in [Connected(id + 1), Disconnected(id, DisconnectReason::TakenOver)] {
                let mut event = HistoryEvent::new(kind, fixture.now_ms, "", "");
                event.address = Some([10, 0, 0, host].into());
                fixture.history.add("pump", event.into());
            }
        }
        assert_eq!(fixture.problems("pump"), expected.as_slice(), "{hosts} every {seconds} s");
    }
}

#[test]
fn reconnects_are_problem_only_when_frequent() {
    let mut fixture = Fixture::new();
    for id in 0..9 {
        fixture.reconnect("pump", id..id + 1, DisconnectReason::Timeout);
        fixture.now_ms += 900_000;
    }
    assert_eq!(fixture.problems("pump"), []);
    fixture.reconnect("pump", 9..15, DisconnectReason::Timeout);
    assert_eq!(fixture.problems("pump"), [ClientProblem::Reconnecting]);
}

#[test]
fn refusal_ends_with_new_connection_but_not_with_repeated_report() {
    let mut fixture = Fixture::new();
    for kind in [Connected(1), WRONG_PASSWORD, Connected(1)] {
        fixture.store("pump", "", kind);
    }
    assert_eq!(fixture.problems("pump"), [ClientProblem::Refused]);
    fixture.store("pump", "", Connected(2));
    assert_eq!(fixture.problems("pump"), []);
}

#[test]
fn periodic_job_is_no_problem_but_loop_is() {
    let mut fixture = Fixture::new();
    fixture.reconnect("job", 0..12, DisconnectReason::Normal);
    assert_eq!(fixture.problems("job"), []);

    for id in 0..10 {
        fixture.reconnect("loop", id..id + 1, DisconnectReason::Normal);
        fixture.now_ms -= 900;
    }
    assert_eq!(fixture.problems("loop"), [ClientProblem::Reconnecting]);
}

#[test]
fn job_with_several_connections_in_each_run_is_no_loop() {
    let mut fixture = Fixture::new();
    // Six runs are one second apart, and each has a bootstrap connection and one to the leader.
    for id in 0..12 {
        fixture.now_ms = i64::from(id / 2) * 1_000;
        for kind in [Connected(id), Disconnected(id, DisconnectReason::SocketClosed)] {
            fixture.history.add("job", HistoryEvent::new(kind, fixture.now_ms, "", "").into());
        }
    }
    assert_eq!(fixture.problems("job"), []);
}

#[test]
fn closed_socket_is_loss_only_with_session() {
    let mut fixture = Fixture::new();
    fixture.reconnect("pump", 0..12, DisconnectReason::SocketClosed);
    assert_eq!(fixture.problems("pump"), []);

    let session = Some(broker_api::SessionOptions::default());
    let settings = Some(ConnectSettings { session, ..ConnectSettings::default() });
    fixture.history.add("pump", ClientRecord { settings, ..ClientRecord::default() });
    assert_eq!(fixture.problems("pump"), [ClientProblem::Reconnecting]);
}

#[test]
fn other_program_with_same_name_does_not_hide_recent_refusal() {
    let mut fixture = Fixture::new();
    fixture.store("rdkafka", "billing", WRONG_PASSWORD);
    fixture.store("rdkafka", "shop", Connected(1));
    assert_eq!(fixture.problems("rdkafka"), [ClientProblem::Refused]);
    fixture.now_ms += 600_000;
    assert_eq!(fixture.problems("rdkafka"), []);
}

#[test]
fn history_without_persistence_keeps_latest_clients_and_never_writes() {
    let mut fixture = Fixture::new();
    fixture.history.options.is_persistent = false;
    for index in 0..100 {
        fixture.add(&format!("pump-{index}"), "", HistoryEventKind::Rejected);
        assert!(!fixture.history.on_sweep());
    }

    assert!(fixture.history.begin_write(&fixture.engine).is_none());
    assert!(fixture.history.next_final_write(&fixture.engine).is_none());
    assert_eq!(fixture.problems("pump-99"), [ClientProblem::Rejected]);
    assert!(fixture.record("pump-0").events.is_empty());
    assert_eq!(fixture.history.take_dropped().without_room, 0);
}

#[test]
fn events_leave_their_log_at_the_age_limit_also_after_a_restart() {
    let mut fixture = Fixture::new();
    fixture.reconnect("gone", 0..1, DisconnectReason::Normal);
    fixture.reconnect("pump", 0..1, DisconnectReason::Normal);
    assert_eq!(fixture.sweep_on_day(29, &[]), 0);
    fixture.store("pump", "fleet", Connected(1));

    fixture.history = Fixture::new().history;
    assert!(fixture.sweep_on_day(30, &[]) > 0);
    assert_eq!(fixture.stored_entries("gone"), 0);
    assert_eq!(
        Vec::from_iter(fixture.record("pump").events.iter().map(|it| it.kind)),
        [Connected(1)]
    );
}

#[test]
fn connected_client_keeps_only_its_connect_beyond_the_age_limit() {
    let mut fixture = Fixture::new();
    fixture.reconnect("pump", 0..1, DisconnectReason::Normal);
    fixture.store("pump", "fleet", Connected(1));
    let mut traffic = broker_api::ClientTraffic::with_buffer(64);
    let direction = broker_api::MessageDirection::Published;
    traffic.push(broker_api::MessageSummary { direction, at_secs: 1, bytes: 1, topic: b"ada" });
    fixture.history.add("pump", ClientRecord { traffic, ..ClientRecord::default() });
    fixture.store("pump", "fleet", Denied);

    fixture.sweep_on_day(40, &["pump"]);
    let record = fixture.record("pump");
    assert_eq!((record.events.len(), record.traffic.messages().count()), (1, 0));
    fixture.sweep_on_day(41, &[]);
    assert_eq!(fixture.stored_entries("pump"), 0);
}

#[test]
fn expiry_is_repeated_when_its_write_fails() {
    let mut fixture = Fixture::new();
    fixture.store("pump", "fleet", Connected(1));
    assert!(fixture.history.plan_expiry(&fixture.engine, 30 * DAY_MS));
    assert!(fixture.history.begin_compaction().is_some());
    fixture.history.end_write(false);

    assert_eq!(fixture.sweep_on_day(30, &[]), 1);
}

#[test]
fn history_without_persistence_has_the_age_limit_too() {
    let mut fixture = Fixture::new();
    fixture.history.options.is_persistent = false;
    fixture.add("pump", "fleet", Connected(1));

    assert_eq!(fixture.sweep_on_day(30, &[]), 0);
    assert_eq!(fixture.history.memory(), 0);
}

#[test]
fn deleted_name_leaves_its_log_and_the_waiting_records() {
    let mut fixture = Fixture::new();
    let mut names = (0..).map(|number| format!("valve-{number}"));
    let neighbor =
        names.find(|name| log_of(name) == log_of("pump")).expect("the search is endless");
    fixture.store(&neighbor, "fleet", Connected(1));
    fixture.store("pump", "fleet", Connected(2));
    fixture.add("pump", "fleet", Denied);

    let delete = || fixture.history.delete(&fixture.engine, "pump").expect("the engine works");
    assert_eq!([delete(), delete()], [true, false]);
    assert_eq!((fixture.stored_entries("pump"), fixture.history.memory()), (0, 0));
    assert_eq!(fixture.record(&neighbor).events.len(), 1);
}

#[test]
fn deletion_waits_for_a_running_write_of_its_name() {
    let mut fixture = Fixture::new();
    fixture.add("pump", "fleet", Connected(1));
    let ops = fixture.history.begin_write(&fixture.engine);

    std::thread::scope(|scope| {
        let deletion = scope.spawn(|| fixture.history.delete(&fixture.engine, "pump"));
        while !fixture.history.lock().is_deletion_waiting && !deletion.is_finished() {
            std::thread::yield_now();
        }
        fixture.submit(ops);
        fixture.history.end_write(true);
    });
    assert_eq!(fixture.stored_entries("pump"), 0);
}
