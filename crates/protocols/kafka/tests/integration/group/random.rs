//! Checks the invariants of the group protocol with random member behavior.
//!
//! - Every command gets exactly one response, unless its connection is closed.
//! - The generation of a group only increases while the group exists.
//! - Each generation has one leader, whose member list contains the members that joined.
//! - SyncGroup returns the assignment that the leader of that generation sent.
//! - A restart changes no group that has completed its joins, and no row outlives its member.
//! - The same inputs produce the same outputs.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_api::{Coordinator, Requester};
use bytes::Bytes;
use kafka_codec::messages::describe_groups_response::DescribedGroup;
use kafka_codec::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_codec::messages::leave_group_request::MemberIdentity;
use kafka_codec::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_codec::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_codec::messages::{
    DeleteGroupsRequest, DescribeGroupsRequest, HeartbeatRequest, JoinGroupRequest,
    JoinGroupResponse, LeaveGroupRequest, OffsetCommitRequest, SyncGroupRequest,
};
use kafka_codec::{AnyRequest, AnyResponse, Text};
use proptest::prelude::*;

use super::script::TestCoordinator;

/// The number of members in the group. The last two are static and share an instance ID.
const MEMBERS: usize = 6;
const STATIC_FROM: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Step {
    Join { member: usize, version: i16, protocols: u8, metadata: u8 },
    JoinAnew { member: usize, version: i16 },
    Sync { member: usize },
    Heartbeat { member: usize },
    Leave { member: usize },
    Commit { member: usize },
    Describe,
    Delete,
    Restart,
    Disconnect { member: usize },
    Advance { seconds: u64 },
}

fn step() -> impl Strategy<Value = Step> {
    let member = 0..MEMBERS;
    prop_oneof![
        8 => (member.clone(), 0..=9_i16, 1..4_u8, 0..2_u8).prop_map(
            |(member, version, protocols, metadata)| Step::Join {
                member, version, protocols, metadata
            }
        ),
        1 => (member.clone(), 0..=9_i16).prop_map(|(member, version)| Step::JoinAnew {
            member, version
        }),
        8 => member.clone().prop_map(|member| Step::Sync { member }),
        3 => member.clone().prop_map(|member| Step::Heartbeat { member }),
        1 => member.clone().prop_map(|member| Step::Leave { member }),
        2 => member.clone().prop_map(|member| Step::Commit { member }),
        1 => Just(Step::Describe),
        1 => Just(Step::Delete),
        1 => Just(Step::Restart),
        1 => member.prop_map(|member| Step::Disconnect { member }),
        2 => (1..30_u64).prop_map(|seconds| Step::Advance { seconds }),
    ]
}

#[derive(Default)]
struct SimulatedMember {
    conn: u32,
    id: Text,
    generation: i32,
    /// The member list that it received as the leader.
    members: Vec<Text>,
    /// Whether it replaced a static member and may have inherited that member's assignment.
    replaced: bool,
}

struct Model {
    harness: TestCoordinator,
    players: Vec<SimulatedMember>,
    next_conn: u32,
    last_generation: i32,
    /// The leader of each generation, according to the responses.
    leaders: BTreeMap<i32, Text>,
    /// The expected assignment of each SyncGroup request, or `None` for a static member that
    /// replaced another.
    syncs: BTreeMap<Requester, Option<Bytes>>,
    transcript: Vec<String>,
}

fn instance(member: usize) -> Option<Text> {
    (member >= STATIC_FROM).then(|| Text::from_static("instance"))
}

impl Model {
    fn new() -> Self {
        let players = (0..MEMBERS).map(|member| SimulatedMember {
            conn: u32::try_from(member).unwrap(),
            ..SimulatedMember::default()
        });
        Self {
            harness: TestCoordinator::new(),
            players: players.collect(),
            next_conn: 100,
            last_generation: 0,
            leaders: BTreeMap::new(),
            syncs: BTreeMap::new(),
            transcript: Vec::new(),
        }
    }

    fn run(mut self, steps: &[Step]) -> Vec<String> {
        for step in steps {
            self.step(*step);
            self.check_description();
        }
        // Every parked request must get a response once all sessions have expired.
        for _ in 0..4 {
            let responses = self.harness.advance(Duration::from_secs(1200));
            self.take(responses);
        }
        assert!(self.harness.pending.is_empty(), "unanswered: {:?}", self.harness.pending);
        assert!(self.harness.rows.len() <= 1, "only the offset remains: {:?}", self.harness.rows);
        self.transcript
    }

    fn step(&mut self, step: Step) {
        let responses = match step {
            Step::Join { member, version, protocols, metadata } => {
                let all = ["range", "sticky"];
                let supported = (0..2).filter(|bit| protocols & (1 << bit) != 0);
                let protocols = supported.map(|at| JoinGroupRequestProtocol {
                    name: Text::from(all[at]),
                    metadata: Bytes::from(vec![metadata]),
                });
                let request = JoinGroupRequest {
                    protocols: protocols.collect(),
                    ..self.join_request(member, version)
                };
                self.submit(member, version, request)
            }
            Step::JoinAnew { member, version } => {
                self.players[member].id = Text::default();
                let request = self.join_request(member, version);
                self.submit(member, version, request)
            }
            Step::Sync { member } => {
                let player = &self.players[member];
                let generation = player.generation;
                let assignments = player.members.iter().map(|id| SyncGroupRequestAssignment {
                    member_id: id.clone(),
                    assignment: assignment(generation, id),
                });
                let request = SyncGroupRequest {
                    group_id: "g".into(),
                    generation_id: generation,
                    member_id: player.id.clone(),
                    group_instance_id: instance(member),
                    assignments: assignments.collect(),
                    ..Default::default()
                };
                let expected = assignment(generation, &player.id);
                let expected = (!player.replaced).then_some(expected);
                let responses = self.submit(member, 3, request);
                let from = self.harness.last.expect("a request was just submitted");
                self.syncs.insert(from, expected);
                responses
            }
            Step::Heartbeat { member } => {
                let request = HeartbeatRequest {
                    group_id: "g".into(),
                    generation_id: self.players[member].generation,
                    member_id: self.players[member].id.clone(),
                    group_instance_id: instance(member),
                };
                self.submit(member, 3, request)
            }
            Step::Leave { member } => {
                let identity = MemberIdentity {
                    member_id: self.players[member].id.clone(),
                    group_instance_id: instance(member),
                    ..Default::default()
                };
                let request = LeaveGroupRequest {
                    group_id: "g".into(),
                    members: vec![identity],
                    ..Default::default()
                };
                self.submit(member, 3, request)
            }
            Step::Commit { member } => {
                let topic = OffsetCommitRequestTopic {
                    name: "t".into(),
                    partitions: vec![OffsetCommitRequestPartition::default()],
                    ..Default::default()
                };
                let request = OffsetCommitRequest {
                    group_id: "g".into(),
                    generation_id_or_member_epoch: self.players[member].generation,
                    member_id: self.players[member].id.clone(),
                    group_instance_id: instance(member),
                    topics: vec![topic],
                    ..Default::default()
                };
                self.submit(member, 8, request)
            }
            Step::Describe => {
                let request =
                    DescribeGroupsRequest { groups: vec!["g".into()], ..Default::default() };
                self.harness.submit(TestCoordinator::conn(90), 5, request)
            }
            Step::Delete => {
                let request = DeleteGroupsRequest { groups_names: vec!["g".into()] };
                self.harness.submit(TestCoordinator::conn(90), 2, request)
            }
            Step::Restart => return self.restart(),
            Step::Disconnect { member } => {
                let conn = TestCoordinator::conn(self.players[member].conn);
                self.players[member].conn = self.next_conn;
                self.next_conn += 1;
                self.harness.disconnect(conn)
            }
            Step::Advance { seconds } => self.harness.advance(Duration::from_secs(seconds)),
        };
        self.take(responses);
    }

    fn restart(&mut self) {
        let before = self.describe();
        self.harness.restart();
        let after = self.describe();
        if after.members.is_empty() {
            self.forget();
        }
        if matches!(before.group_state.as_str(), "Stable" | "CompletingRebalance") {
            assert_eq!(after, before);
        }
    }

    fn join_request(&self, member: usize, version: i16) -> JoinGroupRequest {
        // JoinGroup has no instance ID before version 5.
        let group_instance_id = if version >= 5 { instance(member) } else { None };
        let protocol = JoinGroupRequestProtocol { name: "range".into(), ..Default::default() };
        JoinGroupRequest {
            group_id: "g".into(),
            session_timeout_ms: 10_000,
            rebalance_timeout_ms: 20_000,
            member_id: self.players[member].id.clone(),
            group_instance_id,
            protocol_type: "consumer".into(),
            protocols: vec![protocol],
            ..Default::default()
        }
    }

    fn submit(
        &mut self,
        member: usize,
        version: i16,
        request: impl Into<AnyRequest>,
    ) -> Vec<(Requester, AnyResponse)> {
        self.harness.submit(TestCoordinator::conn(self.players[member].conn), version, request)
    }

    fn take(&mut self, responses: Vec<(Requester, AnyResponse)>) {
        for (from, response) in responses {
            self.transcript.push(format!("{from:?} {response:?}"));
            let conn = from.conn.slot;
            let Some(member) = self.players.iter().position(|player| player.conn == conn) else {
                continue;
            };
            if let AnyResponse::JoinGroup(response) = response {
                self.joined(member, response);
            } else if let AnyResponse::SyncGroup(response) = response {
                let expected = self.syncs.remove(&from).expect("a pending SyncGroup request");
                if response.error_code == 0
                    && let Some(expected) = expected
                {
                    assert_eq!(response.assignment, expected);
                }
            } else if let AnyResponse::DeleteGroups(response) = response
                && response.results[0].error_code == 0
            {
                self.forget();
            }
        }
    }

    fn forget(&mut self) {
        self.last_generation = 0;
        self.leaders.clear();
    }

    fn joined(&mut self, member: usize, response: JoinGroupResponse) {
        let player = &mut self.players[member];
        if response.error_code == 79 {
            player.id = response.member_id;
            return;
        }
        if response.error_code != 0 {
            if response.error_code == 25 {
                player.id = Text::default();
            }
            return;
        }
        let generation = response.generation_id;
        let again = generation == player.generation;
        // A static member that rejoins in the same generation replaces its previous member ID.
        let renamed = member >= STATIC_FROM && response.member_id != player.id;
        player.replaced = renamed && generation == self.last_generation || again && player.replaced;
        let came_back = player.replaced;
        player.id = response.member_id.clone();
        player.generation = generation;
        let leads = response.leader == response.member_id;
        let members: Vec<Text> = response.members.iter().map(|it| it.member_id.clone()).collect();
        if leads {
            assert!(members.contains(&response.member_id), "the member list includes the leader");
        } else {
            assert!(members.is_empty(), "a follower receives no member list");
        }
        player.members = members;
        assert!(generation >= self.last_generation, "generations only increase");
        self.last_generation = generation;
        if came_back {
            // A replaced leader is told its old ID as the leader, while other members are told the
            // new ID.
            let is_static = |id: &Text| id.as_str().starts_with("instance-");
            let leads = is_static(&response.leader) && is_static(&response.member_id);
            let leader = if leads { response.member_id } else { response.leader };
            self.leaders.insert(generation, leader);
        } else {
            let leader = self.leaders.entry(generation).or_insert_with(|| response.leader.clone());
            assert_eq!(*leader, response.leader, "one leader in generation {generation}");
        }
    }

    fn describe(&mut self) -> DescribedGroup {
        let request = DescribeGroupsRequest { groups: vec!["g".into()], ..Default::default() };
        let mut responses = self.harness.submit(TestCoordinator::conn(91), 5, request);
        let Some((_, AnyResponse::DescribeGroups(mut response))) = responses.pop() else {
            panic!("expected an immediate DescribeGroups response")
        };
        response.groups.remove(0)
    }

    /// Checks that the description of the group is consistent.
    fn check_description(&mut self) {
        let group = self.describe();
        match group.group_state.as_str() {
            "Dead" => {
                assert!(group.members.is_empty());
                self.forget();
            }
            "Empty" => assert!(group.members.is_empty(), "an empty group has no members"),
            "Stable" => {
                assert!(!group.protocol_data.is_empty(), "a stable group has a protocol");
                assert!(!group.members.is_empty());
                for member in &group.members {
                    assert!(!member.member_assignment.is_empty(), "every member has an assignment");
                }
            }
            "PreparingRebalance" | "CompletingRebalance" => assert!(!group.members.is_empty()),
            state => panic!("unknown state {state}"),
        }
        if group.group_state != "Dead" {
            assert!(self.harness.groups.deadline().is_some(), "a group has a deadline");
        }
    }
}

fn assignment(generation: i32, id: &Text) -> Bytes {
    Bytes::from(format!("{generation} {id}"))
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_members_preserve_the_group_invariants(
        steps in proptest::collection::vec(step(), 1..120)
    ) {
        let first = Model::new().run(&steps);
        let second = Model::new().run(&steps);
        prop_assert_eq!(first, second, "the same inputs give the same outputs");
    }
}
