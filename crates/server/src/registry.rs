//! The protocols, services and storage engines that this build includes.

pub mod engines;
pub mod protocols;
pub mod services;
