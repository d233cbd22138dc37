//! The assignors that run in the coordinator (KIP-848, KIP-932).

use std::collections::BTreeSet;

use kafka_codec::Uuid;

/// A topic ID and a partition.
pub(super) type Partition = (Uuid, i32);
/// The partitions of one member.
pub(super) type Partitions = BTreeSet<Partition>;

/// The names of the assignors of consumer groups. The first one is the default.
pub(super) const UNIFORM: &str = "uniform";
pub(super) const RANGE: &str = "range";
/// The name of the assignor of share groups.
pub(super) const SIMPLE: &str = "simple";
/// Maximum number of passes that move partitions between members.
const PASSES_MAX: usize = 8;

/// A topic with the ascending indexes of its subscribers, of which there is at least one.
#[derive(Debug)]
pub(super) struct Subscribed {
    pub(super) id: Uuid,
    pub(super) partitions: i32,
    pub(super) members: Vec<usize>,
}

/// Balances the numbers of partitions, and moves as few of the `current` ones as it can.
pub(super) fn uniform(topics: &[Subscribed], current: &[Partitions]) -> Vec<Partitions> {
    // Each member keeps the partitions that still exist in the topics that it subscribes to.
    let mut assigned = vec![Partitions::new(); current.len()];
    let mut free = Vec::with_capacity(topics.len());
    for topic in topics {
        let mut unowned: BTreeSet<i32> = (0..topic.partitions).collect();
        for &member in &topic.members {
            for &(id, partition) in
                current[member].range((topic.id, 0)..(topic.id, topic.partitions))
            {
                if unowned.remove(&partition) {
                    assigned[member].insert((id, partition));
                }
            }
        }
        free.push(unowned);
    }

    // Each other partition goes to the subscriber that has the fewest.
    for (topic, unowned) in topics.iter().zip(free).filter(|(_, unowned)| !unowned.is_empty()) {
        let mut loads: BTreeSet<_> =
            topic.members.iter().map(|member| (assigned[*member].len(), *member)).collect();
        for partition in unowned {
            let Some((load, member)) = loads.pop_first() else { break };
            assigned[member].insert((topic.id, partition));
            loads.insert((load + 1, member));
        }
    }

    // Loads count all topics, so a move in one topic can allow another move in an earlier one.
    for _ in 0..PASSES_MAX {
        let moved: usize = topics.iter().map(|topic| balance(topic, &mut assigned)).sum();
        if moved == 0 {
            break;
        }
    }
    assigned
}

/// Moves partitions of a topic from its most loaded subscribers to the least loaded ones, and
/// returns their number.
fn balance(topic: &Subscribed, assigned: &mut [Partitions]) -> usize {
    let mut loads: BTreeSet<_> =
        topic.members.iter().map(|member| (assigned[*member].len(), *member)).collect();
    let mut moved = 0;
    while let Some((high, from)) = loads.pop_last()
        && let Some(&(low, to)) = loads.first().filter(|(low, _)| low + 1 < high)
    {
        // A member whose load comes only from other topics has nothing to give.
        let mut movable = assigned[from].range((topic.id, 0)..(topic.id, topic.partitions));
        let Some(&partition) = movable.next_back() else { continue };

        assigned[from].remove(&partition);
        assigned[to].insert(partition);
        loads.pop_first();
        loads.extend([(high - 1, from), (low + 1, to)]);
        moved += 1;
    }
    moved
}

/// Gives each member consecutive partitions, the same ones in topics of equal size.
pub(super) fn range(topics: &[Subscribed], members: usize) -> Vec<Partitions> {
    let mut assigned = vec![Partitions::new(); members];
    for topic in topics {
        let count = topic.partitions.unsigned_abs() as usize;
        let mut partitions = 0..topic.partitions;
        for (index, member) in topic.members.iter().enumerate() {
            let mut share = count / topic.members.len();
            if index < count % topic.members.len() {
                share += 1;
            }
            assigned[*member]
                .extend(partitions.by_ref().take(share).map(|partition| (topic.id, partition)));
        }
    }
    assigned
}

/// Gives each subscriber a partition of each of its topics, and each partition a subscriber.
pub(super) fn shared(topics: &[Subscribed], members: usize) -> Vec<Partitions> {
    let mut assigned = vec![Partitions::new(); members];
    for (turn, topic) in topics.iter().enumerate() {
        let pairs = topic.members.len().max(topic.partitions.unsigned_abs() as usize);
        // Each topic starts at another member, which spreads the surplus partitions.
        let members = topic.members.iter().cycle().skip(turn % topic.members.len());
        for (member, partition) in members.zip((0..topic.partitions).cycle()).take(pairs) {
            assigned[*member].insert((topic.id, partition));
        }
    }
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(members: usize) -> Vec<Subscribed> {
        let topic = |(id, partitions)| Subscribed {
            id: Uuid([id; 16]),
            partitions,
            members: (0..members).collect(),
        };
        [(1, 5), (2, 4), (3, 1)].map(topic).into()
    }

    #[test]
    fn uniform_moves_only_the_share_of_a_new_member() {
        let mut current = Vec::new();
        for members in 1..=12 {
            current.push(Partitions::new());
            let next = uniform(&topics(members), &current);
            let sizes = || next.iter().map(Partitions::len);
            assert_eq!(sizes().sum::<usize>(), 10);
            assert!(sizes().max().unwrap() - sizes().min().unwrap() <= 1, "{next:?}");
            let moved: usize =
                current.iter().zip(&next).map(|(old, new)| old.difference(new).count()).sum();
            assert!(moved <= 10 / members + 1, "{members} members: {moved} moved");
            current = next;
        }
    }

    #[test]
    fn range_assigns_consecutive_partitions() {
        let first: Vec<_> = range(&topics(2), 2)[0].iter().map(|(id, at)| (id.0[0], *at)).collect();
        assert_eq!(first, [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (3, 0)]);
    }

    #[test]
    fn shared_gives_every_member_every_topic() {
        assert!(shared(&topics(7), 7).iter().all(|partitions| partitions.len() == 3));
    }
}
