//! Decides which of an exchange's matching bindings a message follows: header conditions, alternate
//! exchanges, and the selection of one binding (ADR 81).
//!
//! An exchange with weighted bindings sends each message along one of them. A share is the weight
//! and the hash seed of such a binding, and the selector names the key by which one is chosen.

use std::slice::from_ref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use broker_api::{BindTarget, Binding, ExchangeOptions, HeaderMatch, HeaderMatchMode, Selector};
use hashbrown::HashMap;
use model::filter::{Filter, WildcardScope};
use model::record::{Exchange, Record};
use model::subject::Subject;

use super::headers::{RoutingHeaders, condition_steps};
use super::target::hash;
use crate::context::ids::QueueId;
use crate::context::random::next_random;

/// The binding id of the index entry that leads to an alternate exchange.
const ALTERNATE: u64 = u64::MAX;
/// The binding id of the index entries between the shared exchange and one that shares subjects.
const SHARING: u64 = u64::MAX - 1;

/// The destination of a binding.
#[derive(Debug)]
pub(crate) enum BindingDestination {
    Queue(QueueId),
    Exchange(Exchange),
}

/// Bindings whose outcome depends on more than the subject of a message.
#[derive(Debug)]
pub(crate) enum ConditionalBinding {
    /// The message follows the binding if its headers satisfy the condition.
    Headers(Arc<HeaderMatch>, BindingDestination),
    /// The message goes to the alternate exchange if it satisfies none of the conditions.
    Unmatched(Vec<Arc<HeaderMatch>>, BindingDestination),
    /// The message follows one of several bindings.
    OneOf(Box<Candidates>),
}

impl ConditionalBinding {
    /// Creates a binding that every message follows.
    pub(super) fn always(to: BindingDestination) -> Self {
        let condition = HeaderMatch { mode: HeaderMatchMode::All, headers: Vec::new() };
        Self::Headers(Arc::new(condition), to)
    }

    /// Returns the destinations that any message can have.
    pub(crate) fn possible(&self) -> &[BindingDestination] {
        match self {
            Self::Headers(_, to) | Self::Unmatched(_, to) => from_ref(to),
            Self::OneOf(candidates) => &candidates.destinations,
        }
    }

    /// Returns the destinations of a message. Without its `record`, all candidates are selected.
    pub(crate) fn select<'a>(
        &'a self,
        headers: &RoutingHeaders<'a>,
        record: Option<&Record>,
    ) -> &'a [BindingDestination] {
        match (self, record) {
            (Self::Headers(condition, _), _) if !headers.satisfy(condition) => &[],
            (Self::Unmatched(conditions, _), _)
                if conditions.iter().any(|condition| headers.satisfy(condition)) =>
            {
                &[]
            }
            (Self::OneOf(candidates), Some(record)) => {
                let index = winner(&candidates.shares, candidates.key_of(record));
                index.and_then(|index| candidates.destinations.get(index)).map_or(&[], from_ref)
            }
            (Self::Headers(..) | Self::Unmatched(..) | Self::OneOf(_), _) => self.possible(),
        }
    }

    /// Returns the heap memory in bytes.
    pub(super) fn memory(&self) -> usize {
        match self {
            Self::Headers(..) => 0,
            Self::Unmatched(conditions, _) => size_of_val(&conditions[..]),
            Self::OneOf(candidates) => {
                size_of::<Candidates>()
                    + size_of_val(&candidates.shares[..])
                    + size_of_val(&candidates.destinations[..])
            }
        }
    }
}

/// The bindings among which an exchange selects one.
#[derive(Debug)]
pub(crate) struct Candidates {
    selector: Selector,
    shares: Vec<Share>,
    destinations: Vec<BindingDestination>,
    /// The state of the generator for [`Selector::Random`].
    random: AtomicU64,
}

impl Candidates {
    /// Returns the hash of the selected value. A missing value counts as an empty one.
    fn key_of(&self, record: &Record) -> u64 {
        let properties = record.properties.as_deref();
        let value = match &self.selector {
            Selector::Header(name) => record
                .headers
                .iter()
                .find(|header| header.name == *name)
                .and_then(|header| header.value.as_ref()),
            Selector::MessageId => properties.and_then(|properties| properties.message_id.as_ref()),
            Selector::Correlation => {
                properties.and_then(|properties| properties.correlation.as_ref())
            }
            Selector::Timestamp => return hash(&record.timestamp_ms.to_le_bytes()),
            Selector::Random => {
                return next_random(&mut self.random.fetch_add(1, Ordering::Relaxed));
            }
            // `follow` selects by subject when it computes the route, so no value is needed here.
            Selector::Subject => None,
        };
        hash(value.map_or(&[], |value| &value[..]))
    }
}

/// The share of one binding in the messages of its exchange.
#[derive(Clone, Copy, Debug)]
struct Share {
    /// Derived from the name of the destination, so that a restart changes no selection.
    seed: u64,
    weight: u32,
}

/// Returns the index of the share that wins a key, by weighted rendezvous hashing. A change of one
/// binding moves only the keys that it wins or loses.
fn winner(shares: &[Share], key: u64) -> Option<usize> {
    let score = |share: &Share| {
        let bits = u32::try_from(next_random(&mut (key ^ share.seed)) >> 32).unwrap_or(0);
        let uniform = (f64::from(bits) + 0.5) / (f64::from(u32::MAX) + 1.0);
        uniform.ln() / f64::from(share.weight)
    };
    shares.iter().map(score).enumerate().max_by(|a, b| a.1.total_cmp(&b.1)).map(|(at, _)| at)
}

/// The bindings that the messages of one subject follow.
#[derive(Debug, Default)]
pub(super) struct FollowedBindings {
    pub(super) queues: Vec<QueueId>,
    pub(super) exchanges: Vec<Exchange>,
    pub(super) conditional: Vec<ConditionalBinding>,
}

impl FollowedBindings {
    fn add(&mut self, to: BindingDestination) {
        match to {
            BindingDestination::Queue(queue) => self.queues.push(queue),
            BindingDestination::Exchange(exchange) => self.exchanges.push(exchange),
        }
    }
}

/// An index entry that an option of an exchange needs.
#[derive(Debug)]
pub(crate) struct ImplicitBinding {
    pub(crate) source: Exchange,
    pub(crate) filter: Filter,
    pub(crate) target: Exchange,
    pub(super) id: u64,
}

/// Returns the index entries that implement the options of an exchange.
pub(crate) fn implicit_bindings(
    exchange: &Exchange,
    options: &ExchangeOptions,
) -> Vec<ImplicitBinding> {
    let binding = |source: &Exchange, filter: &Filter, target: &Exchange, id| ImplicitBinding {
        source: source.clone(),
        filter: filter.clone(),
        target: target.clone(),
        id,
    };

    let mut bindings = Vec::new();
    if let Some(alternate) = &options.alternate {
        let everything = Filter::everything(WildcardScope::All);
        bindings.push(binding(exchange, &everything, alternate, ALTERNATE));
    }
    if let Some(filter) = &options.shared
        && !exchange.is_shared()
    {
        bindings.push(binding(exchange, filter, &Exchange::SHARED, SHARING));
        bindings.push(binding(&Exchange::SHARED, filter, exchange, SHARING));
    }
    bindings
}

/// The options of exchanges, and the conditions and weights of bindings by their ids.
#[derive(Debug, Default)]
pub(super) struct ExchangeRules {
    options: HashMap<Exchange, ExchangeOptions>,
    conditions: HashMap<u64, Arc<HeaderMatch>>,
    shares: HashMap<u64, Share>,
}

impl ExchangeRules {
    /// Replaces the options of an exchange, and returns the previous ones.
    pub(super) fn set_options(
        &mut self,
        exchange: &Exchange,
        new: &ExchangeOptions,
    ) -> ExchangeOptions {
        let old = self.options.remove(exchange).unwrap_or_default();
        if *new != ExchangeOptions::default() {
            self.options.insert(exchange.clone(), new.clone());
        }
        old
    }

    /// Returns `true` if options route messages to an exchange.
    pub(super) fn has_implicit_input(&self, exchange: &Exchange) -> bool {
        self.options.get(exchange).is_some_and(|own| own.shared.is_some())
            || self.options.values().any(|other| other.alternate.as_ref() == Some(exchange))
    }

    /// Records the condition and the weight of a binding. Its source must have its options already.
    pub(super) fn add_binding(&mut self, id: u64, binding: &Binding) {
        if let Some(condition) = &binding.headers {
            self.conditions.insert(id, Arc::new(condition.clone()));
        }
        if self.selector(&binding.source).is_some() {
            let mut name = match &binding.target {
                BindTarget::Queue(name) => hash(name),
                BindTarget::Exchange(name) => !hash(name),
            };
            let share = Share { seed: next_random(&mut name), weight: binding.weight.max(1) };
            self.shares.insert(id, share);
        }
    }

    pub(super) fn remove_binding(&mut self, id: u64) {
        self.conditions.remove(&id);
        self.shares.remove(&id);
    }

    /// Returns the work of evaluating the condition of a binding.
    pub(super) fn condition_steps(&self, id: u64) -> u64 {
        self.conditions.get(&id).map_or(0, |condition| condition_steps(condition))
    }

    fn selector(&self, exchange: &Exchange) -> Option<&Selector> {
        self.options.get(exchange)?.selector.as_ref()
    }

    /// Sorts the `matching` bindings of one exchange into `followed`. The result must hold for
    /// every message with this subject, so a binding that depends on the message is added as a
    /// conditional one.
    pub(super) fn follow(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        matching: Vec<(u64, BindingDestination)>,
        random: &AtomicU64,
        followed: &mut FollowedBindings,
    ) {
        let mut alternate = None;
        // Whether every message of this subject follows a declared binding, whatever its headers
        // are.
        let mut is_always_routed = false;
        let mut conditions = Vec::new();
        // The weighted bindings, of which a message follows one.
        let mut shares = Vec::new();
        let mut destinations = Vec::new();
        for (id, to) in matching {
            if id == ALTERNATE {
                alternate = Some(to);
            } else if let Some(condition) = self.conditions.get(&id) {
                conditions.push(condition);
                followed.conditional.push(ConditionalBinding::Headers(condition.clone(), to));
            } else if let Some(share) = self.shares.get(&id) {
                is_always_routed = true;
                shares.push(*share);
                destinations.push(to);
            } else {
                // The implicit binding to or from the shared exchange is not a declared one, so it
                // does not keep a message from the alternate exchange.
                is_always_routed |= id != SHARING;
                followed.add(to);
            }
        }

        // The alternate exchange gets the messages that follow no declared binding.
        if !is_always_routed && let Some(to) = alternate {
            if conditions.is_empty() {
                followed.add(to);
            } else {
                let conditions = conditions.into_iter().cloned().collect();
                followed.conditional.push(ConditionalBinding::Unmatched(conditions, to));
            }
        }

        if !shares.is_empty() {
            self.follow_one_of(exchange, subject, shares, destinations, random, followed);
        }
    }

    /// Adds the choice among weighted bindings to `followed`. Each has a share and a destination,
    /// at the same index.
    #[inline]
    fn follow_one_of(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        shares: Vec<Share>,
        mut destinations: Vec<BindingDestination>,
        random: &AtomicU64,
        followed: &mut FollowedBindings,
    ) {
        // A selection by subject can be made now. Any other selector needs the message.
        match self.selector(exchange) {
            Some(Selector::Subject) | None => {
                if let Some(index) = winner(&shares, hash(subject.as_bytes())) {
                    followed.add(destinations.swap_remove(index));
                }
            }
            Some(selector) => {
                let random = next_random(&mut random.fetch_add(1, Ordering::Relaxed)).into();
                let candidates =
                    Candidates { selector: selector.clone(), shares, destinations, random };
                followed.conditional.push(ConditionalBinding::OneOf(Box::new(candidates)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_binding_takes_its_share_and_moves_no_other_key() {
        let shares = [(1, 1), (2, 1), (3, 2)]
            .map(|(mut seed, weight)| Share { seed: next_random(&mut seed), weight });
        let mut taken = 0;
        for key in (0..4_000_u32).map(|key| hash(&key.to_le_bytes())) {
            match winner(&shares, key) {
                Some(2) => taken += 1,
                other => assert_eq!(other, winner(&shares[..2], key)),
            }
        }
        assert!((1_800..2_200).contains(&taken), "{taken}");
    }
}
