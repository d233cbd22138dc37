//! The catalog of the Meta Service: streams, views, exchanges, queues and bindings.
//!
//! ```text
//! row       the encoding of table rows
//! queue     queues, and the subjects of stream queues
//! catalog   all resources, and the commands that change them
//! ```
//!
//! The catalog is a deterministic state machine. A command depends only on its arguments, which
//! include any ids and times, and reports the rows that changed. This allows the same code to be
//! replicated. The crate uses no clock, randomness or I/O, and does no routing.

mod catalog;
pub mod memory;
mod moves;
mod queue;
pub mod row;
mod stream_index;

pub use catalog::{
    Catalog, NAME_BYTES_MAX, PredecessorLog, RowChange, Stream, StreamRow, VIEW_PARTITIONS_MAX,
    View, check_options, is_stream_name, stream_key, view_key,
};
pub use moves::{MovePhase, PartitionMove, PartitionMoves};
pub use queue::{Queue, is_queue_stream, queue_of_subject, queue_subject};
