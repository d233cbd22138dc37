//! The options of an exchange that change how its bindings route a message (ADR 81).

use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;

/// Maximum number of [`crate::PublishExtras::extra_addresses`].
pub const EXTRA_ADDRESSES_MAX: usize = 64;
/// The header in which a record of a stream queue keeps the name of its exchange. It is empty for a
/// message that was published to the queue, and absent for the shared exchange.
pub const EXCHANGE_HEADER: &str = "x-exchange";
/// The header in which a record of a stream queue keeps its original subject or queue name.
pub const ROUTING_KEY_HEADER: &str = "x-routing-key";

/// The routing options of an exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct ExchangeOptions {
    /// The exchange that gets the messages that match no binding. It need not exist.
    pub alternate: Option<Exchange>,
    /// The subjects whose messages pass between this exchange and the shared one, in both
    /// directions.
    pub shared: Option<Filter>,
    /// If set, a message follows only one of the matching bindings.
    pub selector: Option<Selector>,
}

/// The value by which an exchange selects one binding. Equal values select the same destination, and
/// each destination gets a share of the values in proportion to [`crate::Binding::weight`].
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum Selector {
    /// The subject.
    Subject,
    /// The header with this name.
    Header(Bytes),
    /// The message id.
    MessageId,
    /// The correlation id.
    Correlation,
    /// The timestamp.
    Timestamp,
    /// A new random value for each message.
    Random,
}
