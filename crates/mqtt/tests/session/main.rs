//! The session as its client and the broker see it: scripts of packets, answers and deliveries.

mod connecting;
mod delivering;
mod enhanced_auth;
mod following;
mod hostile;
mod joining;
mod publishing;
mod resuming;
mod script;
mod subscribe;
mod unasked;
mod wills;
