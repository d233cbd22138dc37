//! Tests of the journal as a replica. A trivial consensus in the tests decides what is committed.

mod adoption;
mod catch_up;
mod clock;
mod crashes;
mod damage;
mod directory;
mod faults;
mod groups;
mod leader;
mod log;
mod node;
mod reads;
mod reserves;
mod segment_sizes;
mod staged;
