//! Each test corrupts one valid history and expects exactly the matching violations.

use crate::Guarantee::{self, *};
use crate::{Event, check};

/// The valid history. A test refers to a line by the label in front of it.
const VALID: &str = r#"
once     {"event":"producer","producer":"p","exactly_once":true}
session  {"event":"reader","reader":"s","subject":"t","exactly_once":true,"ordered":true}
log      {"event":"reader","reader":"k","subject":"t","exactly_once":true,"ordered":true}
claim1   {"event":"claim","session":"c","connection":1}
claimed1 {"event":"claimed","connection":1,"resumed":false}
send1    {"event":"send","id":["p",1],"subject":"t","connection":1}
sent1    {"event":"sent","id":["p",1],"outcome":"ok","offset":0}
claim2   {"event":"claim","session":"c","connection":2}
claimed2 {"event":"claimed","connection":2,"resumed":true}
send2    {"event":"send","id":["p",2],"subject":"t","connection":1}
sent2    {"event":"sent","id":["p",2],"outcome":"unknown"}
send3    {"event":"send","id":["p",3],"subject":"t"}
sent3    {"event":"sent","id":["p",3],"outcome":"failed"}
healed   {"event":"healed"}
send4    {"event":"send","id":["p",4],"subject":"t","connection":2}
sent4    {"event":"sent","id":["p",4],"outcome":"ok"}
s1       {"event":"receive","reader":"s","subject":"t","id":["p",1]}
s4       {"event":"receive","reader":"s","subject":"t","id":["p",4]}
s2       {"event":"receive","reader":"s","subject":"t","id":["p",2]}
k1       {"event":"receive","reader":"k","subject":"t","id":["p",1],"offset":0}
k4       {"event":"receive","reader":"k","subject":"t","id":["p",4],"offset":1}
k2       {"event":"receive","reader":"k","subject":"t","id":["p",2],"offset":2}
reread   {"event":"receive","reader":"k","subject":"t","id":["p",1],"offset":0}
query    {"event":"query_end","client":"k","subject":"t"}
end      {"event":"end","client":"k","offset":3}
write1   {"event":"write","key":"r","value":1}
written1 {"event":"written","key":"r","value":1,"outcome":"ok"}
write2   {"event":"write","key":"r","value":2}
written2 {"event":"written","key":"r","value":2,"outcome":"unknown"}
write3   {"event":"write","key":"r","value":3}
read_a   {"event":"read","client":"a","key":"r"}
written3 {"event":"written","key":"r","value":3,"outcome":"ok"}
value_a  {"event":"value","client":"a","value":1}
read_b   {"event":"read","client":"b","key":"r"}
value_b  {"event":"value","client":"b","value":3}
read_c   {"event":"read","client":"c","key":"r"}
value_c  {"event":"value","client":"c","value":2}
read_d   {"event":"read","client":"d","key":"r"}
value_d  {"event":"value","client":"d","value":2}
note     {"event":"note","text":"x"}
finished {"event":"finished"}"#;

/// A valid history with a committed, an aborted, a refused and an undecided transaction.
const TRANSACTIONS: &str = r#"
producer   {"event":"producer","producer":"p","exactly_once":true}
reader_a   {"event":"reader","reader":"k","subject":"a","exactly_once":true,"ordered":true}
reader_b   {"event":"reader","reader":"m","subject":"b","exactly_once":true,"ordered":true}
begin1     {"event":"begin","producer":"p"}
send1      {"event":"send","id":["p",1],"subject":"a"}
send2      {"event":"send","id":["p",2],"subject":"b"}
early      {"event":"note","text":"x"}
commit1    {"event":"commit","producer":"p"}
receive1   {"event":"receive","reader":"k","subject":"a","id":["p",1],"offset":0}
committed1 {"event":"committed","producer":"p","outcome":"ok"}
receive2   {"event":"receive","reader":"m","subject":"b","id":["p",2]}
begin2     {"event":"begin","producer":"p"}
send3      {"event":"send","id":["p",3],"subject":"b"}
begin3     {"event":"begin","producer":"p"}
send4      {"event":"send","id":["p",4],"subject":"b"}
commit3    {"event":"commit","producer":"p"}
committed3 {"event":"committed","producer":"p","outcome":"failed"}
begin4     {"event":"begin","producer":"p"}
send5      {"event":"send","id":["p",5],"subject":"a"}
send6      {"event":"send","id":["p",6],"subject":"b"}
commit4    {"event":"commit","producer":"p"}
receive5   {"event":"receive","reader":"k","subject":"a","id":["p",5],"offset":2}
receive6   {"event":"receive","reader":"m","subject":"b","id":["p",6]}
late       {"event":"note","text":"x"}
finished   {"event":"finished"}"#;

/// A valid history with live messages, a plain subscriber and a queue group of two.
const LIVE: &str = r#"
producer    {"event":"producer","producer":"p","exactly_once":false}
server_p    {"event":"connected","client":"p","server":"of p"}
server_s    {"event":"connected","client":"s","server":"of s"}
server_a    {"event":"connected","client":"a","server":"of a"}
server_b    {"event":"connected","client":"b","server":"of b"}
early       {"event":"interrupted","server":"of s"}
resumed     {"event":"resumed","server":"of s"}
subscribe   {"event":"subscribe","reader":"s","subjects":["t"]}
send1       {"event":"send","id":["p",1],"subject":"t"}
subscribed  {"event":"subscribed","reader":"s"}
outage      {"event":"interrupted","server":"other"}
restored    {"event":"resumed","server":"other"}
join_a      {"event":"subscribe","reader":"a","subjects":["t"],"group":"g"}
joined_a    {"event":"subscribed","reader":"a"}
join_b      {"event":"subscribe","reader":"b","subjects":["t"],"group":"g"}
joined_b    {"event":"subscribed","reader":"b"}
send2       {"event":"send","id":["p",2],"subject":"t"}
send3       {"event":"send","id":["p",3],"subject":"t"}
in_flight   {"event":"interrupted","server":"unused"}
s2          {"event":"receive","reader":"s","subject":"t","id":["p",2]}
s3          {"event":"receive","reader":"s","subject":"t","id":["p",3]}
a3          {"event":"receive","reader":"a","subject":"t","id":["p",3]}
late        {"event":"interrupted","server":"unused"}
b2          {"event":"receive","reader":"b","subject":"t","id":["p",2]}
leave       {"event":"unsubscribe","reader":"b"}
left        {"event":"unsubscribed","reader":"b"}
send4       {"event":"send","id":["p",4],"subject":"t"}
sent4       {"event":"sent","id":["p",4],"outcome":"ok"}
s4          {"event":"receive","reader":"s","subject":"t","id":["p",4]}
a4          {"event":"receive","reader":"a","subject":"t","id":["p",4]}
finished    {"event":"finished"}"#;

fn violations(edits: &[(&str, &str, &str)]) -> Vec<Guarantee> {
    violations_in(VALID, edits)
}

/// Replaces a text in each named line, or removes the line if the text is empty.
fn violations_in(history: &str, edits: &[(&str, &str, &str)]) -> Vec<Guarantee> {
    let mut events = Vec::<Event>::new();
    let mut applied = 0;
    for (label, json) in history.lines().filter_map(|line| line.split_once(' ')) {
        let mut json = json.to_owned();
        if let Some((_, from, to)) = edits.iter().find(|(edited, ..)| *edited == label) {
            applied += 1;
            if from.is_empty() {
                continue;
            }
            assert!(json.contains(from), "{label} does not contain {from}");
            json = json.replace(from, to);
        }
        events.push(serde_json::from_str(&json).unwrap());
    }
    assert_eq!(applied, edits.len());
    check(&events).into_iter().map(|violation| violation.guarantee).collect()
}

#[test]
fn valid_history_passes() {
    assert_eq!(violations(&[]), []);
}

#[test]
fn unknown_message_can_be_missing() {
    assert_eq!(violations(&[("s2", "", ""), ("k2", "", "")]), []);
}

#[test]
fn missing_acknowledged_message_is_loss() {
    assert_eq!(violations(&[("s4", "", "")]), [NoLoss]);
    assert_eq!(violations(&[("k4", "", "")]), [NoLoss]);
}

#[test]
fn forgotten_session_is_loss() {
    assert_eq!(violations(&[("claimed2", "true", "false")]), [NoLoss]);
}

#[test]
fn refused_unsent_or_misrouted_message_is_phantom() {
    assert_eq!(violations(&[("s2", "2]", "3]")]), [NoPhantom]);
    assert_eq!(violations(&[("s2", "2]", "9]")]), [NoPhantom]);
    assert_eq!(violations(&[("s2", r#""t""#, r#""u""#)]), [NoPhantom]);
}

#[test]
fn offset_with_two_messages_is_reported() {
    assert_eq!(violations(&[("reread", "1]", "4]")]), [StableOffset]);
    assert_eq!(violations(&[("sent4", r#""ok""#, r#""ok","offset":0"#)]), [StableOffset]);
}

#[test]
fn reordered_deliveries_are_reported_when_reader_is_ordered() {
    let swapped = [("s1", "1]", "4]"), ("s4", "4]", "1]")];
    assert_eq!(violations(&swapped), [Order]);
    let unordered = ("session", r#""ordered":true"#, r#""ordered":false"#);
    assert_eq!(violations(&[swapped[0], swapped[1], unordered]), []);
}

#[test]
fn reordered_log_is_reported() {
    let moved = [("sent1", ":0", ":7"), ("k1", ":0", ":7"), ("reread", "", ""), ("end", "3", "8")];
    assert_eq!(violations(&moved), [Order]);
}

#[test]
fn duplicate_is_reported_when_producer_is_exactly_once() {
    for repeat in [("s2", "2]", "1]"), ("k2", "2]", "1]")] {
        assert_eq!(violations(&[repeat]), [NoDuplicate]);
        assert_eq!(violations(&[repeat, ("once", "true", "false")]), []);
    }
}

#[test]
fn acknowledgement_for_displaced_owner_is_reported() {
    assert_eq!(violations(&[("send4", r#""connection":2"#, r#""connection":1"#)]), [SingleOwner]);
}

#[test]
fn shrinking_log_end_is_stale() {
    assert_eq!(violations(&[("end", "3", "2")]), [NoStaleRead]);
}

#[test]
fn overwritten_value_is_stale() {
    assert_eq!(violations(&[("value_b", "3", "1")]), [NoStaleRead]);
    assert_eq!(violations(&[("value_a", "1", "null")]), [NoStaleRead]);
}

#[test]
fn value_that_returns_after_a_newer_read_is_stale() {
    assert_eq!(violations(&[("value_d", "2", "3")]), [NoStaleRead]);
}

#[test]
fn refused_or_unwritten_value_is_phantom() {
    assert_eq!(violations(&[("written2", "unknown", "failed")]), [NoPhantom]);
    assert_eq!(violations(&[("value_d", "2", "9")]), [NoPhantom]);
}

#[test]
fn producer_without_acknowledgement_after_healing_is_reported() {
    assert_eq!(violations(&[("sent4", "ok", "unknown")]), [Progress]);
}

#[test]
fn fatal_error_of_client_is_reported() {
    let fatal = ("note", r#""note","text""#, r#""fatal","client":"c","reason""#);
    assert_eq!(violations(&[fatal]), [NoFatalError]);
}

#[test]
fn incomplete_history_is_reported() {
    for label in ["finished", "send3", "read_d", "query", "claim2"] {
        assert_eq!(violations(&[(label, "", "")]), [ValidHistory], "{label}");
    }
}

/// Returns the violations if reader `m` receives a message in the place of a note.
fn violations_with_delivery(label: &str, number: u64) -> Vec<Guarantee> {
    let receive = format!(r#""receive","reader":"m","subject":"b","id":["p",{number}]"#);
    let delivery = (label, r#""note","text":"x""#, receive.as_str());
    let edits = [delivery, ("receive2", "", "")];
    violations_in(TRANSACTIONS, if number == 2 { &edits } else { &edits[..1] })
}

#[test]
fn undecided_transaction_can_appear_completely_or_not_at_all() {
    assert_eq!(violations_in(TRANSACTIONS, &[]), []);
    assert_eq!(violations_in(TRANSACTIONS, &[("receive5", "", ""), ("receive6", "", "")]), []);
}

#[test]
fn message_of_aborted_or_refused_transaction_is_aborted_read() {
    assert_eq!(violations_with_delivery("late", 3), [NoAbortedRead]);
    assert_eq!(violations_with_delivery("late", 4), [NoAbortedRead]);
}

#[test]
fn delivery_before_commit_is_aborted_read() {
    assert_eq!(violations_with_delivery("early", 2), [NoAbortedRead]);
}

#[test]
fn partly_delivered_transaction_is_torn() {
    assert_eq!(violations_in(TRANSACTIONS, &[("receive6", "", "")]), [NoTornTransaction]);
    assert_eq!(violations_in(TRANSACTIONS, &[("receive1", "", "")]), [NoTornTransaction, NoLoss]);
}

#[test]
fn lost_commit_is_loss() {
    let lost = [("receive1", "", ""), ("receive2", "", "")];
    assert_eq!(violations_in(TRANSACTIONS, &lost), [NoLoss, NoLoss]);
}

#[test]
fn producer_without_commit_is_reported() {
    assert_eq!(violations_in(TRANSACTIONS, &[("committed1", "ok", "unknown")]), [Progress]);
}

#[test]
fn result_without_commit_is_invalid() {
    assert_eq!(violations_in(TRANSACTIONS, &[("commit3", "", "")]), [ValidHistory]);
}

#[test]
fn valid_live_messages_pass() {
    assert_eq!(violations_in(LIVE, &[]), []);
}

#[test]
fn overtaken_live_message_is_reported() {
    assert_eq!(violations_in(LIVE, &[("s2", "2]", "3]"), ("s3", "3]", "2]")]), [Order]);
}

#[test]
fn live_message_for_two_members_is_duplicate() {
    assert_eq!(violations_in(LIVE, &[("s2", r#""s""#, r#""a""#)]), [NoLoss, NoDuplicate]);
}

#[test]
fn missing_live_message_is_loss() {
    for delivery in ["s2", "s4", "b2", "a4"] {
        assert_eq!(violations_in(LIVE, &[(delivery, "", "")]), [NoLoss], "{delivery}");
    }
}

#[test]
fn interruption_explains_only_the_loss_of_messages_in_flight() {
    let without_s2 = |edit| violations_in(LIVE, &[("s2", "", ""), edit]);
    assert_eq!(without_s2(("in_flight", "unused", "of s")), []);
    assert_eq!(without_s2(("in_flight", "unused", "of p")), []);
    assert_eq!(without_s2(("resumed", "", "")), []);
    assert_eq!(without_s2(("in_flight", "unused", "of a")), [NoLoss]);
    assert_eq!(without_s2(("late", "unused", "of s")), [NoLoss]);
    assert_eq!(without_s2(("late", "unused", "of p")), [NoLoss]);
}

#[test]
fn restored_subscription_can_miss_messages_only_until_its_first_delivery() {
    let after_outage = |missing: &[&'static str]| {
        let mut edits = vec![("outage", "other", "of s"), ("restored", "other", "of s")];
        edits.extend(missing.iter().map(|delivery| (*delivery, "", "")));
        violations_in(LIVE, &edits)
    };
    assert_eq!(after_outage(&["s2"]), []);
    assert_eq!(after_outage(&["s4"]), [NoLoss]);
    assert_eq!(after_outage(&["s2", "s3", "s4"]), [NoLoss]);
}

#[test]
fn group_can_lose_the_messages_of_a_failed_member() {
    let without_b2 = |edit| violations_in(LIVE, &[("b2", "", ""), edit]);
    assert_eq!(without_b2(("late", "unused", "of b")), []);
    assert_eq!(without_b2(("left", "unsubscribed", "disconnected")), []);
}

#[test]
fn group_can_lose_messages_to_a_member_that_has_left_during_an_interruption() {
    assert_eq!(violations_in(LIVE, &[("a4", "", "")]), [NoLoss]);
    assert_eq!(violations_in(LIVE, &[("a4", "", ""), ("late", "unused", "of b")]), []);
}

#[test]
fn live_message_after_the_end_of_a_subscription_is_phantom() {
    assert_eq!(violations_in(LIVE, &[("a4", r#""a""#, r#""b""#)]), [NoLoss, NoPhantom]);
}

#[test]
fn unanswered_change_of_a_subscription_is_reported() {
    assert_eq!(violations_in(LIVE, &[("subscribed", "", "")]), [Progress]);
    assert_eq!(violations_in(LIVE, &[("left", "", "")]), [Progress]);
}
