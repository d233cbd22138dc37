//! Consumer groups as whoever looks after them sees them, whatever protocol keeps them.

use bytes::Bytes;

use crate::{CoordinatorCommand, RequestError};

/// A group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The name.
    pub name: String,
    /// What it is doing, as its protocol calls it.
    pub state: String,
    /// How many consume.
    pub members: u32,
}

/// Where a group goes on in a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupPosition {
    /// The stream or view.
    pub stream: Bytes,
    /// Its partition.
    pub partition: u32,
    /// The offset of the next record.
    pub offset: u64,
}

/// Commands to the module that keeps groups, and its answers taken apart. An answer that makes no
/// sense is a refusal.
pub trait GroupAdmin: Send + Sync {
    /// Asks for the names of all groups.
    fn list(&self) -> CoordinatorCommand;

    /// The names, in no order.
    ///
    /// # Errors
    ///
    /// What the module refuses.
    fn decode_list(&self, reply: Bytes) -> Result<Vec<String>, RequestError>;

    /// Asks how a group is.
    fn describe(&self, group: &str) -> CoordinatorCommand;

    /// How it is.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotFound`] where there is none.
    fn decode_describe(&self, reply: Bytes) -> Result<GroupStatus, RequestError>;

    /// Asks where a group stands.
    fn fetch_offsets(&self, group: &str) -> CoordinatorCommand;

    /// Where it stands.
    ///
    /// # Errors
    ///
    /// What the module refuses.
    fn decode_fetch_offsets(&self, reply: Bytes) -> Result<Vec<GroupPosition>, RequestError>;

    /// Has a group go on elsewhere.
    fn reset_offsets(&self, group: &str, offsets: &[GroupPosition]) -> CoordinatorCommand;

    /// Whether it does.
    ///
    /// # Errors
    ///
    /// [`Refusal::InUse`] while it has members.
    fn decode_reset_offsets(&self, reply: Bytes) -> Result<(), RequestError>;

    /// Has a group forgotten.
    fn delete(&self, group: &str) -> CoordinatorCommand;

    /// Whether it is.
    ///
    /// # Errors
    ///
    /// [`Refusal::InUse`] while it has members, [`Refusal::NotFound`] where there is none.
    fn decode_delete(&self, reply: Bytes) -> Result<(), RequestError>;
}
