//! Tests of the coordinator.

use broker_api::RequestId;

use super::*;

struct Fixture(GroupCoordinator, Now);

impl Fixture {
    fn new() -> Self {
        Self(GroupCoordinator::default(), Now { instant: Instant::now(), unix_ms: 0 })
    }

    /// Returns the answers that a command of a connection causes.
    fn send(&mut self, slot: u32, command: &Command) -> Vec<Bytes> {
        let conn = ConnId { worker: 0, slot, generation: 0 };
        let from = Requester { conn, request_id: RequestId(0) };
        let mut out = Effects::default();
        self.0.on_command(self.1, from, "g".into(), json(command), &mut out);
        out.replies.into_iter().map(|(_, answer)| answer).collect()
    }

    fn advance(&mut self, ms: u32) -> usize {
        self.1 = Now {
            instant: self.1.instant + Duration::from_millis(ms.into()),
            unix_ms: self.1.unix_ms + i64::from(ms),
        };
        let mut out = Effects::default();
        self.0.on_timeout(self.1, &mut out);
        out.replies.len()
    }
}

#[test]
fn offset_is_restored_when_its_write_is_refused() {
    let mut fixture = Fixture::new();
    let queue = Queue::new(b"s", 0);
    fixture.send(0, &Command::Commit(queue.clone(), 2));
    fixture.0.revert(fixture.1, &offset_key("g", &queue), Some(&1_u64.to_be_bytes()[..]));
    assert_eq!(fixture.send(0, &Command::Offset(queue)), [r#"{"Ok":1}"#]);
}

#[test]
fn old_commit_is_ignored_for_a_while_after_a_shared_consumer_has_taken_a_reset() {
    let mut fixture = Fixture::new();
    let queue = Queue::new(b"s", 0);
    let commit = Command::Commit(queue.clone(), 8);
    fixture.send(0, &commit);
    fixture.send(0, &Command::Reset(vec![(queue.clone(), 0)]));
    fixture.send(0, &Command::Release(queue, 0));
    assert_eq!(fixture.send(0, &commit), [r#"{"Ok":false}"#]);
    fixture.advance(u32::try_from(RECONNECT_MS).unwrap());
    assert_eq!(fixture.send(0, &commit), [r#"{"Ok":true}"#]);
}

#[test]
fn memory_is_released_when_connections_with_details_and_frames_end() {
    let mut fixture = Fixture::new();
    fixture.send(0, &Command::Open { stream: None });
    let before = fixture.0.memory_bytes();
    let client = "a".to_owned();
    let details = Some(ClientDetails::default());
    let (remark, fields, body) = Default::default();
    let frame = Frame { code: 307, remark, fields, body };
    let owner = client.clone();
    fixture.send(0, &Command::Produce { owner, is_active: true, details: details.clone() });
    fixture.send(0, &Command::Join { client: client.clone(), rebalances: true, details });
    let ask = Command::Ask { client, token: u128::MAX, wait_ms: 1, frame };
    assert_eq!(fixture.send(1, &ask), [r#"{"Ok":true}"#]);
    for slot in [0, 1] {
        let conn = ConnId { worker: 0, slot, generation: 0 };
        fixture.0.on_disconnect(fixture.1, conn, &mut Effects::default());
    }
    fixture.advance(10_000);
    assert_eq!(fixture.0.memory_bytes(), before);
}

/// Lets the group run with some topics for a time, and then stop. Returns the unsubscribed streams.
fn run_with(fixture: &mut Fixture, topics: &[&str], ms: u32) -> Vec<String> {
    let subscribe =
        |topic: &&str| crate::commands::Subscription::new((*topic).to_owned(), false, "*");
    let subscriptions = topics.iter().map(subscribe).collect();
    let details = Some(ClientDetails { subscriptions, ..ClientDetails::default() });
    fixture.send(0, &Command::Join { client: "a".to_owned(), rebalances: true, details });
    fixture.advance(ms);
    fixture.send(0, &Command::Leave { client: "a".to_owned() });
    fixture.advance(60_000);

    let unsubscribed = fixture.0.unsubscribed_streams().into_iter();
    unsubscribed.map(|it| String::from_utf8_lossy(it.stream).into_owned()).collect()
}

#[test]
fn stream_is_unsubscribed_while_the_last_run_of_its_group_had_only_others() {
    let mut fixture = Fixture::new();
    for stream in ["pulled", "rocketmq.retry.g"] {
        fixture.send(0, &Command::Commit(Queue::new(stream.as_bytes(), 0), 1));
    }
    fixture.send(0, &Command::Open { stream: Some("popped".to_owned()) });

    assert!(run_with(&mut fixture, &["new"], 9_000).is_empty(), "the run is too short");
    assert!(run_with(&mut fixture, &["%RETRY%g"], 10_000).is_empty(), "the topics are unknown");
    assert_eq!(run_with(&mut fixture, &["new"], 10_000), ["popped", "pulled"]);
    assert_eq!(run_with(&mut fixture, &["popped"], 10_000), ["pulled"]);

    fixture.send(0, &Command::Commit(Queue::new(b"pulled", 0), 2));
    assert_eq!(fixture.0.unsubscribed_streams(), []);
}

#[test]
fn stream_that_a_member_reads_before_it_has_sent_its_new_subscription_is_not_unsubscribed() {
    let mut fixture = Fixture::new();
    let subscriptions = vec![crate::commands::Subscription::new("first".to_owned(), false, "*")];
    let details = Some(ClientDetails { subscriptions, ..ClientDetails::default() });
    let join = |details| Command::Join { client: "a".to_owned(), rebalances: false, details };
    fixture.send(0, &join(details.clone()));
    fixture.send(0, &Command::Open { stream: Some("added".to_owned()) });
    fixture.send(0, &join(None));
    fixture.advance(10_000);
    assert_eq!(fixture.0.unsubscribed_streams(), []);

    fixture.send(0, &join(details));
    fixture.advance(10_000);
    assert_eq!(fixture.0.unsubscribed_streams().len(), 1);
}

#[test]
fn lock_excludes_other_clients_until_it_expires() {
    let mut fixture = Fixture::new();
    let lock = |client: &str| Command::Lock {
        client: client.to_owned(),
        queues: vec![Queue::new(b"s", 0)],
    };
    let granted = fixture.send(0, &lock("a"));
    assert_eq!(fixture.send(1, &lock("b")), [r#"{"Ok":[]}"#]);
    fixture.advance(60_000);
    assert_eq!(fixture.send(1, &lock("b")), granted);
}

#[test]
fn lock_is_restored_from_its_row_and_survives_a_refused_write() {
    let lock = |client: &str| Command::Lock {
        client: client.to_owned(),
        queues: vec![Queue::new(b"s", 0)],
    };
    let mut old = Fixture::new();
    let mut new = Fixture::new();
    let mut out = Effects::default();
    let conn = ConnId { worker: 0, slot: 0, generation: 0 };
    old.0.execute(old.1, conn, "g", lock("a"), &mut out).unwrap();
    for (key, row) in out.best_effort_rows {
        old.0.revert(old.1, &key, None);
        new.0.restore(&key, &row.unwrap());
    }
    for fixture in [&mut old, &mut new] {
        assert_eq!(fixture.send(1, &lock("b")), [r#"{"Ok":[]}"#]);
    }
}

#[test]
fn owner_with_many_open_transactions_does_not_block_another() {
    let mut fixture = Fixture::new();
    fixture.0.set_available_memory(TRANSACTION_BYTES);
    for (id, owner, is_accepted) in
        [(1, "a", true), (2, "a", true), (3, "a", false), (4, "b", true)]
    {
        let topic = "t".to_owned();
        let queue = Queue::new(b"t", 0);
        let owner = owner.to_owned();
        let begin = Command::Begin(
            id,
            Transaction { topic, queue, owner, due_ms: 10, is_committed: false },
        );
        assert_eq!(fixture.send(0, &begin) == [r#"{"Ok":null}"#], is_accepted, "{id}");
    }
}

#[test]
fn transaction_is_checked_only_by_its_owner() {
    let mut fixture = Fixture::new();
    let topic = "t".to_owned();
    let queue = Queue::new(b"t", 0);
    let owner = "ada".to_owned();
    fixture.send(
        0,
        &Command::Begin(7, Transaction { topic, queue, owner, due_ms: 10, is_committed: false }),
    );
    for (slot, owner, checks) in [(1, "eve", 0), (2, "ada", 1)] {
        fixture.send(
            slot,
            &Command::Produce { owner: owner.to_owned(), is_active: true, details: None },
        );
        assert!(fixture.send(slot, &Command::Poll).is_empty());
        assert_eq!(fixture.advance(10), checks, "{owner}");
    }
    fixture.send(0, &Command::Forget(7));
    assert_eq!(fixture.0.deadline(), None);
}

fn queue() -> Queue {
    Queue::new(b"s", 0)
}

fn join(client: &str) -> Command {
    Command::Join { client: client.to_owned(), rebalances: true, details: None }
}

fn produce() -> Command {
    Command::Produce { owner: "a".to_owned(), is_active: true, details: None }
}

fn begin(id: u64) -> Command {
    let open = Transaction {
        topic: "s".to_owned(),
        queue: queue(),
        owner: "a".to_owned(),
        due_ms: 10,
        is_committed: false,
    };
    Command::Begin(id, open)
}

/// Returns a command for each kind of state that a group has in a stream.
fn uses_of_a_stream() -> [Command; 5] {
    [
        Command::Open { stream: Some("s".to_owned()) },
        Command::Commit(queue(), 2),
        Command::Reset(vec![(queue(), 1)]),
        Command::SetPop { stream: "s".to_owned(), is_pop: true },
        Command::Count { stream: "s".to_owned(), messages: 1 },
    ]
}

#[test]
fn new_state_is_refused_when_no_memory_is_left() {
    let mut fixture = Fixture::new();
    let lock = |queue| Command::Lock { client: "a".to_owned(), queues: vec![queue] };
    let existing = [join("a"), lock(Queue::new(b"t", 0)), Command::Commit(Queue::new(b"t", 0), 1)];
    let answers = existing.each_ref().map(|command| fixture.send(0, command));

    fixture.0.set_available_memory(0);
    assert_eq!(existing.map(|command| fixture.send(0, &command)), answers);
    let new =
        [join("b"), produce(), begin(1), lock(queue()), Command::Expect { token: 1, wait_ms: 1 }];
    for command in new.iter().chain(&uses_of_a_stream()) {
        assert_eq!(fixture.send(0, command), [r#"{"Err":"Limit"}"#], "{command:?}");
    }
}

#[test]
fn deleted_group_leaves_no_state() {
    let mut fixture = Fixture::new();
    for command in uses_of_a_stream().iter().chain(&[Command::Delete]) {
        fixture.send(0, command);
    }
    assert_eq!(fixture.0.memory_bytes(), 0);
}

#[test]
fn deleted_stream_leaves_no_state() {
    let mut fixture = Fixture::new();
    fixture.send(0, &join("a"));
    fixture.advance(10_000);
    fixture.send(0, &Command::Poll);
    let before = fixture.0.memory_bytes();
    for command in uses_of_a_stream().iter().chain(&[begin(1), Command::Poll]) {
        fixture.send(0, command);
    }

    fixture.0.on_streams_deleted(fixture.1, &["s".into()], &mut Effects::default());
    assert_eq!(fixture.0.memory_bytes(), before);
    assert!(fixture.0.deadline().is_none() && fixture.0.open_counts.is_empty());
}

#[test]
fn offset_is_released_unless_it_has_changed_or_members_still_commit() {
    for (is_pop, released, rest) in [(true, 2, 0), (true, 1, 1), (false, 2, 1)] {
        let mut fixture = Fixture::new();
        fixture.send(0, &join("a"));
        fixture.send(0, &Command::SetPop { stream: "s".to_owned(), is_pop });
        fixture.send(0, &Command::Commit(queue(), 2));
        fixture.send(0, &Command::Release(queue(), released));
        assert_eq!(fixture.0.group_offsets().count(), rest);
    }
}

#[test]
fn queue_is_shown_for_the_member_that_has_committed_last() {
    let mut fixture = Fixture::new();
    fixture.send(0, &join("a"));
    fixture.send(1, &join("b"));
    // The third connection is a tool, which is not a member.
    for slot in 0..3 {
        fixture.send(slot, &Command::Commit(queue(), 1));
    }

    let members = fixture.0.members(MemberFilter::Group(b"g"));
    let shown = members.iter().map(|(_, member)| (&*member.client, member.assignment.len()));
    assert_eq!(shown.collect::<Vec<_>>(), [("a", 0), ("b", 1)]);
}

#[test]
fn check_is_postponed_by_a_second_while_its_producer_has_256_waiting() {
    let mut fixture = Fixture::new();
    fixture.send(0, &produce());
    for id in 0..=256 {
        fixture.send(0, &begin(id));
    }
    fixture.advance(10);
    fixture.advance(0);

    assert_eq!(fixture.send(0, &Command::Poll).len(), 1);
    assert!(fixture.send(0, &Command::Poll).is_empty());
    assert_eq!([fixture.advance(999), fixture.advance(1)], [0, 1]);
}

#[test]
fn expired_locks_are_removed() {
    let mut fixture = Fixture::new();
    fixture.send(0, &Command::Lock { client: "a".to_owned(), queues: vec![queue()] });
    fixture.advance(60_000);
    fixture.send(0, &Command::Lock { client: "a".to_owned(), queues: Vec::new() });
    assert_eq!(fixture.0.memory_bytes(), 0);
}

#[test]
fn only_settings_and_resets_are_audited() {
    let settings = TopicSettings::default();
    for (command, action) in [
        (Command::Configure(RocketMqGroupSpec::default(), None), Some("alter group g")),
        (Command::Reset(Vec::new()), Some("reset group g")),
        (Command::ConfigureTopic { stream: "s".to_owned(), settings }, Some("alter stream s")),
        (Command::Commit(queue(), 1), None),
    ] {
        assert_eq!(audited_change("g", &command).map(|change| change.action).as_deref(), action);
    }
}
