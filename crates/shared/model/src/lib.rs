//! The data model that all layers of RobustMQ share.
//!
//! ```text
//! subject   the address of a message, as a list of tokens
//! render    the name of a subject in each protocol
//! filter    a pattern over subjects
//! index     finds the filters that match a subject
//! tree      finds the subjects that match a filter
//! transform maps subjects to other subjects
//! record    one message: key, value, headers and properties
//! fields    how each protocol carries the fields of a record
//! limits    message and connection limits
//! budget    memory accounting
//! counter   a counter for many threads
//! sharded   hash tables that grow in small steps
//! packed    an ordered map with little overhead per entry
//! sorted_set    a set with constant-time snapshots
//! batch_header  the positions in the header of a record batch
//! json_memory   the memory of parsed JSON
//! log_throttle  a rate limit for log lines
//! system_subjects  the subjects to which only the server publishes
//! ```
//!
//! This crate contains no protocol packets, I/O, clocks or locks.

pub mod batch_header;
pub mod budget;
pub mod counter;
mod debug;
mod encoding;
mod escape;
pub mod fields;
pub mod filter;
pub mod generated_names;
pub mod index;
pub mod intern;
pub mod json_memory;
pub mod limits;
pub mod log_throttle;
pub mod packed;
pub mod reached_limits;
pub mod record;
pub mod render;
pub mod sharded;
mod small_set;
pub mod sorted_set;
pub mod subject;
pub mod system_subjects;
mod thread_safe;
pub mod transform;
pub mod tree;
