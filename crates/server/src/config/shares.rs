//! What holds for subscriptions that share, for the queues behind them, and for the last values that new
//! subscriptions begin with.

use broker::{BalanceStrategy, RetainedLimits, SharedSubscriptionConfig};

use super::{ByteSize, ConfigDuration, OptionalLimit};

/// Of subscriptions that share.
#[derive(Clone, Debug)]
pub struct SharedQueueConfig {
    /// Whose turn it is.
    pub strategy: BalanceStrategy,
    /// Messages that wait in one queue.
    pub max_messages: OptionalLimit<u32>,
    /// Their bytes.
    pub max_bytes: OptionalLimit<ByteSize>,
    /// How long a queue stays that nobody uses.
    pub expiry: OptionalLimit<ConfigDuration>,
}

impl Default for SharedQueueConfig {
    fn default() -> Self {
        Self {
            strategy: BalanceStrategy::default(),
            max_messages: OptionalLimit(Some(1_000_000)),
            max_bytes: OptionalLimit(None),
            expiry: OptionalLimit(Some(ConfigDuration(7 * 86_400_000))),
        }
    }
}

impl SharedQueueConfig {
    /// The same for the broker.
    pub fn to_broker_config(&self) -> SharedSubscriptionConfig {
        SharedSubscriptionConfig {
            strategy: self.strategy,
            max_messages: self.max_messages.0.map(u64::from),
            max_bytes: self.max_bytes.0.map(|size| size.0),
            unused_ms: self.expiry.0.map(|span| span.0),
        }
    }
}

/// Of last values.
#[derive(Clone, Debug)]
pub struct RetainedConfig {
    /// How many.
    pub max_messages: u32,
    /// Their bytes.
    pub max_bytes: ByteSize,
    /// How long those stay that do not say so.
    pub expiry: OptionalLimit<ConfigDuration>,
}

impl Default for RetainedConfig {
    fn default() -> Self {
        Self { max_messages: 10_000_000, max_bytes: ByteSize(4 << 30), expiry: OptionalLimit(None) }
    }
}

impl RetainedConfig {
    /// The same for the broker.
    pub fn bounds(&self) -> RetainedLimits {
        RetainedLimits {
            max_messages: self.max_messages as usize,
            max_bytes: usize::try_from(self.max_bytes.0).unwrap_or(usize::MAX),
            max_age_ms: self.expiry.0.map(|span| span.0),
        }
    }
}
