//! Which connection does what.

use super::dialect::{Role, SubscriptionScope};
use super::options::Target;
use super::{Options, Protocol, Scenario};

/// One connection to make.
#[derive(Clone, Debug)]
pub(super) struct ConnectionSpec {
    pub(super) role: Role,
    /// What it speaks, and to whom.
    pub(super) target: Target,
    /// A publisher's number, which is that of its flow.
    pub(super) publisher: Option<u32>,
    /// The publishers that a subscriber hears: the first, and how many.
    pub(super) sources: (u32, u32),
}

/// All connections, and how often each message arrives.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) specs: Vec<ConnectionSpec>,
    pub(super) publishers: u32,
    pub(super) copies: u64,
}

/// Makes the plan; `prefix` is the topic that all others are below.
pub(super) fn build(options: &Options, (publish, consume): (Target, Target), prefix: &str) -> Plan {
    let publishers = match options.scenario {
        Scenario::Publish
        | Scenario::FanIn
        | Scenario::Pairs
        | Scenario::FanOut
        | Scenario::Queue => options.publishers,
        Scenario::Subscribe | Scenario::Connections => 0,
    };
    // Kafka knows no wildcards: there one topic stands for all below it.
    let flat = [publish.protocol, consume.protocol].contains(&Protocol::Kafka);
    let subscriber = |topic: String, scope, sources| ConnectionSpec {
        role: Role::Subscriber { topic, reach: scope },
        target: consume.clone(),
        publisher: None,
        sources,
    };
    let all = (0, number(publishers));
    let one = prefix.to_owned();
    let mut specs = match options.scenario {
        Scenario::Publish => Vec::new(),
        Scenario::Subscribe => {
            vec![
                subscriber("bench".to_owned(), SubscriptionScope::Subtree, (0, 0));
                options.subscribers
            ]
        }
        Scenario::FanOut => {
            vec![subscriber(one, SubscriptionScope::Exact, all); options.subscribers]
        }
        Scenario::Queue => {
            vec![subscriber(one, SubscriptionScope::Shared, all); options.subscribers]
        }
        Scenario::FanIn if flat => vec![subscriber(one, SubscriptionScope::Exact, all)],
        Scenario::FanIn => vec![subscriber(one, SubscriptionScope::Subtree, all)],
        Scenario::Pairs => (0..publishers)
            .map(|pair| {
                subscriber(format!("{prefix}/{pair}"), SubscriptionScope::Exact, (number(pair), 1))
            })
            .collect(),
        Scenario::Connections if flat => {
            vec![subscriber(one, SubscriptionScope::Exact, (0, 0)); options.connections]
        }
        Scenario::Connections => (0..options.connections)
            .map(|each| subscriber(format!("{prefix}/{each}"), SubscriptionScope::Exact, (0, 0)))
            .collect(),
    };
    let together = match options.scenario {
        Scenario::FanOut | Scenario::Queue => true,
        Scenario::FanIn => flat,
        Scenario::Publish | Scenario::Subscribe | Scenario::Pairs | Scenario::Connections => false,
    };
    let acknowledged = options.scenario == Scenario::Publish;
    specs.extend((0..publishers).map(|publisher| {
        let topic = if together { prefix.to_owned() } else { format!("{prefix}/{publisher}") };
        let role = Role::Publisher { topic, acknowledged };
        ConnectionSpec {
            role,
            target: publish.clone(),
            publisher: Some(number(publisher)),
            sources: (0, 0),
        }
    }));
    let copies = if options.scenario == Scenario::FanOut { options.subscribers as u64 } else { 1 };
    Plan { specs, publishers: number(publishers), copies }
}

fn number(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
