//! Finds the node that a link or a single message is addressed to.
//!
//! A *node* is a queue or an exchange, and a *route* is the broker address that it resolves to.

use std::time::Instant;

use amqp::rules::{self, AmqpError, ExchangeCache, ExchangeInfo, Resource, predeclared};
use amqp_codec::ShortStr;
use amqp10_codec::types::messaging::{self, TargetArchetype};
use amqp10_codec::types::primitives::Array;
use amqp10_codec::types::transaction::{Coordinator, TxnCapability};
use broker_api::{Call, ExchangeDeclaration, Publish, RequestError, WriteRequest};
use hashbrown::HashSet;
use model::generated_names::topic_key_of_queue;
use model::record::{Address, Record};

use crate::address::{JmsKind, MANAGEMENT, Node, has, supported};
use crate::error::invalid_field;
use crate::link::{Attaching, Topology};

/// The receiver of the messages of a link.
#[derive(Debug)]
pub(crate) enum Target {
    Fixed(Route),
    /// An exchange for which the subject of each message is the routing key.
    BySubject(Node),
    /// The field `to` of each message has its address.
    Anonymous,
    Management,
    Coordinator,
}

/// The broker's address for a node.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) address: Address,
    /// Whether the exchange delays messages by their `x-delay`.
    pub(crate) is_delayed: bool,
    /// Whether a message without subscribers is accepted instead of released.
    pub(crate) is_topic: bool,
}

/// Returns the queue or the exchange of an address, for error texts.
pub(crate) fn resource(address: &Address) -> Resource<'_> {
    match address {
        Address::Queue(name) => Resource::Queue(name),
        Address::Subject(..) => Resource::Exchange(rules::origin(address).0),
    }
}

/// The nodes that were looked up, so that a message with its own address rarely waits for that.
#[derive(Debug, Default)]
pub(crate) struct KnownNodes {
    exchanges: ExchangeCache,
    /// The queues that need not be created.
    queues: HashSet<ShortStr>,
}

impl KnownNodes {
    const QUEUES_MAX: usize = 256;

    /// Returns the route to a node, or `None` if it needs [`look_up`] first. `subject` is the AMQP
    /// property of the message, which is the routing key if the node's address has none.
    pub(crate) fn route(
        &self,
        node: &Node,
        subject: &[u8],
        now: Instant,
    ) -> Result<Option<Route>, AmqpError> {
        match node {
            // This address creates its queue on demand, and the queue is not known to exist.
            Node::Queue { name, creates: true } if !self.queues.contains(name) => Ok(None),
            Node::Queue { name, .. } => {
                let address = rules::default_address(name.as_bytes());
                Ok(Some(Route { address, is_delayed: false, is_topic: false }))
            }
            Node::Exchange { name, key, is_topic } => {
                let Some(exchange) = self.exchanges.get(name, now) else { return Ok(None) };
                let key = key.as_ref().map_or(subject, ShortStr::as_bytes);
                if exchange.internal {
                    return Err(Resource::Exchange(name.as_bytes()).internal());
                } else if key.len() > usize::from(u8::MAX) {
                    return Err(invalid_field(
                        "a subject that is a routing key must have at most 255 bytes",
                    ));
                }

                let address = rules::address(&exchange.id, key)?;
                // The shared exchange is `amq.topic`. A stream can store its messages, so one
                // without subscribers is accepted as on a topic, and the client does not resend it.
                let is_topic = *is_topic || exchange.id.is_shared();
                Ok(Some(Route { address, is_delayed: exchange.is_delayed, is_topic }))
            }
        }
    }

    /// Records the result of [`look_up`].
    pub(crate) fn insert(
        &mut self,
        node: &Node,
        exchange: Option<&ExchangeDeclaration>,
        now: Instant,
    ) {
        if let Some(exchange) = exchange {
            self.exchanges.insert(&exchange.name, exchange, now);
        } else if let Node::Queue { name, .. } = node {
            if self.queues.len() >= Self::QUEUES_MAX {
                self.queues.clear();
            }
            self.queues.insert(name.clone());
        }
    }

    pub(crate) fn memory(&self) -> usize {
        self.exchanges.memory()
            + self.queues.allocation_size()
            + self.queues.len() * usize::from(u8::MAX)
    }
}

/// Checks that a node exists or creates it. Returns the declaration of an exchange that a client has declared.
pub(crate) async fn look_up(
    topology: &Topology,
    node: &Node,
) -> Result<Option<ExchangeDeclaration>, AmqpError> {
    match node {
        Node::Queue { name, creates } => {
            // The reply addresses of other protocols look like queues, and need none.
            if let Address::Queue(_) = rules::default_address(name.as_bytes()) {
                topology.find_queue(name, *creates).await?;
            }
            Ok(None)
        }
        Node::Exchange { name, .. } if predeclared(name.as_bytes()).is_some() => Ok(None),
        Node::Exchange { name, .. } => {
            let reply =
                topology.calls.call(Call::describe_exchange(name.clone().into_bytes())).await;
            let resource = Resource::Exchange(name.as_bytes());
            let status = reply.map_err(|cause| resource.rejected(&cause))?;
            if ExchangeInfo::of(&status.declaration).is_none() {
                return Err(resource.not_found());
            }
            Ok(Some(status.declaration))
        }
    }
}

/// Finds or creates the target of a link on which the client sends.
pub(crate) async fn open(attaching: &mut Attaching) -> Result<Target, AmqpError> {
    let requested = match attaching.attach.target.take().map(|target| *target) {
        Some(TargetArchetype::Target(target)) => target,
        Some(TargetArchetype::Coordinator(_)) => {
            let offered = vec![
                TxnCapability::LocalTransactions,
                TxnCapability::MultiTxnsPerSsn,
                TxnCapability::MultiSsnsPerTxn,
            ];
            let coordinator = Coordinator { capabilities: Some(Array(offered)) };
            attaching.attach.target = Some(Box::new(TargetArchetype::Coordinator(coordinator)));
            return Ok(Target::Coordinator);
        }
        None => messaging::Target::default(),
    };

    let kind = JmsKind::of(&requested.capabilities);
    attaching.topology.is_jms |= kind.is_some();
    let address = match requested.dynamic {
        true if has(&requested.capabilities, "temporary-topic") => {
            // The queue stays empty. It tells the broker which connection can subscribe.
            let queue = attaching.create_temporary_queue().await?.to_string();
            Some(format!("/topic/{}", topic_key_of_queue(&queue)))
        }
        true => Some(format!("/queues/{}", attaching.create_temporary_queue().await?)),
        false => requested.address,
    };

    let target = match address.as_deref() {
        None | Some("") => Target::Anonymous,
        Some(MANAGEMENT) => Target::Management,
        Some(address) => {
            let node = Node::parse(address.as_bytes(), kind)?;
            open_node(attaching, node).await?
        }
    };

    // A client creates a temporary node for the messages of others, so it needs no permission to publish.
    if !requested.dynamic
        && let Target::Fixed(route) = &target
    {
        // This request checks the permission, and publishes nothing.
        let probe = Box::new(Publish::new(route.address.clone(), Record::default()));
        let reply = attaching.topology.calls.call(WriteRequest::FindQueues(probe)).await;
        if let Err(denied @ RequestError::PermissionDenied) = reply {
            return Err(resource(&route.address).rejected(&denied));
        }
    }

    // The server's attach frame describes the target as it was opened.
    let capabilities = supported(&requested.capabilities);
    let actual =
        messaging::Target { address, capabilities, dynamic_node_properties: None, ..requested };
    attaching.attach.target = Some(Box::new(TargetArchetype::Target(actual)));
    Ok(target)
}

async fn open_node(attaching: &Attaching, node: Node) -> Result<Target, AmqpError> {
    let exchange = look_up(&attaching.topology, &node).await?;

    let mut known = KnownNodes::default();
    let now = attaching.topology.now.instant;
    known.insert(&node, exchange.as_ref(), now);
    let has_key = !matches!(node, Node::Exchange { key: None, .. });
    match known.route(&node, b"", now)? {
        Some(route) if has_key => Ok(Target::Fixed(route)),
        _ => Ok(Target::BySubject(node)),
    }
}
