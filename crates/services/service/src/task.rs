//! The parts of the copy loop (ADRs 62 and 111). Mirrors, sources, edge sync, pipelines and connectors
//! are tasks: loops that move records and keep their position in a checkpoint.
//!
//! ```text
//! position     the rules for an origin that was restored or cloned
//! gaps         the rule for the records that an origin has removed
//! reader       reads the records of a stream that match a filter
//! checkpoint   stores a position, optionally together with records
//! dead_letter  publishes the records that a task cannot process
//! monitor      restarts a failed task, and reports its state and backlog
//! template     builds output subjects
//! ```

mod checkpoint;
mod dead_letter;
mod error;
mod gaps;
mod monitor;
mod position;
mod reader;
mod template;

pub use checkpoint::{CheckpointSlot, CheckpointStore, default_partition};
pub use dead_letter::{DeadLetters, Rejected, is_record_error, publish};
pub use error::TaskError;
pub use gaps::Gaps;
pub use monitor::TaskMonitor;
pub use position::{CopyPosition, History, Span};
pub use reader::{Input, InputRecord, ReadPosition, Start, StreamReader, origin_id};
pub use template::SubjectTemplate;
