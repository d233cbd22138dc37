//! The protocols and storage engines that this build includes.

pub mod engines;
pub mod protocols;
