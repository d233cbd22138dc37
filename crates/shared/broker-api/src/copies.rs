//! The origins of the copies that the server makes by itself, such as dead letters (ADR 161).

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;

/// Messages that a protocol or a service copies.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum Original {
    /// The messages of these subjects.
    Subjects(Filter),
    /// The records of a stream or view that match one of the filters, or all if there is none.
    Stream(Bytes, Vec<Filter>),
    /// The messages of a queue.
    Queue(Bytes),
}

/// Makes every present and future deny for consuming one of the originals deny `subject` too.
///
/// Whoever copies messages to a subject that no user has named must await this request before each
/// write. It needs the permission to publish there, and writes nothing if the broker knows all originals.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct InheritDenies {
    /// The subject of the copies.
    pub subject: Subject,
    /// What can be copied there.
    pub originals: Vec<Original>,
}
