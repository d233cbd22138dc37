//! The frames and messages of AMQP 1.0.
//!
//! The performatives are those of `fe2o3-amqp-types`. Its decoder copies values and has no limit on
//! nesting, so [`value::check`] runs before it, and the frames of each message are read in place.

pub mod frame;
pub mod message;
pub mod send;
pub mod value;

pub use fe2o3_amqp_types as types;
pub use serde_amqp::described::Described;
pub use serde_amqp::descriptor::Descriptor;
