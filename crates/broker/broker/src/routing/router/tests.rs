//! Tests of the router.

use super::*;

#[test]
fn chained_exchanges_share_one_limit_until_they_are_unbound() {
    let all = Filter::amqp(b"#").unwrap();
    let [source, a, b] = ["source", "a", "b"].map(Exchange::named);
    let mut router = SubjectRouter::default();
    let queue = |binding| RouteTarget::Queue { queue: QueueId(binding), binding };
    for n in 0..10 {
        router.insert(&a, &all, queue(n));
        router.insert(&b, &all, queue(n));
    }
    let to_a = RouteTarget::Exchange { exchange: a.clone(), binding: 10 };
    router.insert(&source, &all, to_a.clone());
    let entry = CostEntry::routed(&all, EXCHANGE_STEPS);
    assert!(!router.fits(&source, entry, Some(&b), 15 * QUEUE_STEPS));
    router.remove(&source, &all, &to_a);
    assert!(router.fits(&source, entry, Some(&b), 15 * QUEUE_STEPS));
    for n in 0..10 {
        router.remove(&a, &all, &queue(n));
        router.remove(&b, &all, &queue(n));
    }
    assert_eq!((router.memory, router.chained_steps), (0, 0));
}

#[test]
fn filter_index_entry_is_small() {
    let size = size_of::<RouteTarget>();
    assert!(size <= 32, "{size} bytes, stored twice per subscription");
}
