//! Tests of AMQP sessions in which the test acts as both the client and the broker.

mod admin;
mod handshake;
mod harness;
mod hostile;
mod messages;
mod topology;
