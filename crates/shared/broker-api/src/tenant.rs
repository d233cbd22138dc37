//! The settings that a tenant stores for itself (ADR 128).

/// The type of a queue. A protocol converts it to [`crate::QueueOptions`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub enum QueueType {
    /// A durable queue of this type stores persistent messages.
    #[default]
    Classic,
    /// The queue stores all messages.
    Quorum,
    /// The queue appends its messages to a stream.
    Stream,
}

impl QueueType {
    /// Returns the name, which is part of the stored format.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        }
    }

    /// Returns the type with this name.
    pub fn from_name(name: &[u8]) -> Option<Self> {
        let all = [Self::Classic, Self::Quorum, Self::Stream];
        all.into_iter().find(|kind| kind.name().as_bytes() == name)
    }
}

/// The settings of a tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct TenantSettings {
    /// A text for operators.
    pub description: String,
    /// Labels for operators.
    pub tags: Vec<String>,
    /// See [`crate::QueueDeclaration::default_type`].
    pub default_queue_type: QueueType,
}
