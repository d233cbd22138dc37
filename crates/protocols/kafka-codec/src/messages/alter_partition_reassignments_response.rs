//! AlterPartitionReassignmentsResponse (API key 45, versions 0 to 1).
//!
//! Generated from Kafka's message definition by `cargo xtask kafka-messages`; do not edit.

#[cfg(any(test, feature = "sample"))]
use crate::sample::{Sample, Sampler};
use crate::wire::{DecodeError, Field, Reader, Text, Writer};
use crate::{ApiKey, Message};

/// AlterPartitionReassignmentsResponse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterPartitionReassignmentsResponse {
    /// The duration in milliseconds for which the request was throttled due to a quota violation,
    /// or zero if the request did not violate any quota.
    pub throttle_time_ms: i32,
    /// The option indicating whether changing the replication factor of any given partition as part
    /// of the request was allowed. Versions 1 and later.
    pub allow_replication_factor_change: bool,
    /// The top-level error code, or 0 if there was no error.
    pub error_code: i16,
    /// The top-level error message, or null if there was no error.
    pub error_message: Option<Text>,
    /// The responses to topics to reassign.
    pub responses: Vec<ReassignableTopicResponse>,
}

impl Default for AlterPartitionReassignmentsResponse {
    fn default() -> Self {
        Self {
            throttle_time_ms: 0,
            allow_replication_factor_change: true,
            error_code: 0,
            error_message: None,
            responses: Vec::new(),
        }
    }
}

impl Field for AlterPartitionReassignmentsResponse {
    const MIN_BYTES: usize = 9;

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut it = Self::default();
        it.throttle_time_ms = reader.read()?;
        if reader.version() >= 1 {
            it.allow_replication_factor_change = reader.read()?;
        }
        it.error_code = reader.read()?;
        it.error_message = reader.read_nullable()?;
        it.responses = reader.read()?;
        reader.skip_tagged()?;
        Ok(it)
    }

    fn write(&self, writer: &mut Writer) {
        writer.put(&self.throttle_time_ms);
        if writer.version() >= 1 {
            writer.put(&self.allow_replication_factor_change);
        }
        writer.put(&self.error_code);
        writer.put_nullable(self.error_message.as_ref());
        writer.put(&self.responses);
        writer.put_no_tagged();
    }
}

#[cfg(any(test, feature = "sample"))]
impl Sample for AlterPartitionReassignmentsResponse {
    fn sample(sampler: &mut Sampler) -> Self {
        let mut it = Self::default();
        it.throttle_time_ms = sampler.draw();
        if sampler.version() >= 1 {
            it.allow_replication_factor_change = sampler.draw();
        }
        it.error_code = sampler.draw();
        it.error_message = sampler.draw_nullable();
        it.responses = sampler.draw();
        it
    }
}

/// The responses to topics to reassign.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReassignableTopicResponse {
    /// The topic name.
    pub name: Text,
    /// The responses to partitions to reassign.
    pub partitions: Vec<ReassignablePartitionResponse>,
}

impl Field for ReassignableTopicResponse {
    const MIN_BYTES: usize = 3;

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut it = Self::default();
        it.name = reader.read()?;
        it.partitions = reader.read()?;
        reader.skip_tagged()?;
        Ok(it)
    }

    fn write(&self, writer: &mut Writer) {
        writer.put(&self.name);
        writer.put(&self.partitions);
        writer.put_no_tagged();
    }
}

#[cfg(any(test, feature = "sample"))]
impl Sample for ReassignableTopicResponse {
    fn sample(sampler: &mut Sampler) -> Self {
        let mut it = Self::default();
        it.name = sampler.draw();
        it.partitions = sampler.draw();
        it
    }
}

/// The responses to partitions to reassign.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReassignablePartitionResponse {
    /// The partition index.
    pub partition_index: i32,
    /// The error code for this partition, or 0 if there was no error.
    pub error_code: i16,
    /// The error message for this partition, or null if there was no error.
    pub error_message: Option<Text>,
}

impl Field for ReassignablePartitionResponse {
    const MIN_BYTES: usize = 8;

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut it = Self::default();
        it.partition_index = reader.read()?;
        it.error_code = reader.read()?;
        it.error_message = reader.read_nullable()?;
        reader.skip_tagged()?;
        Ok(it)
    }

    fn write(&self, writer: &mut Writer) {
        writer.put(&self.partition_index);
        writer.put(&self.error_code);
        writer.put_nullable(self.error_message.as_ref());
        writer.put_no_tagged();
    }
}

#[cfg(any(test, feature = "sample"))]
impl Sample for ReassignablePartitionResponse {
    fn sample(sampler: &mut Sampler) -> Self {
        let mut it = Self::default();
        it.partition_index = sampler.draw();
        it.error_code = sampler.draw();
        it.error_message = sampler.draw_nullable();
        it
    }
}

impl Message for AlterPartitionReassignmentsResponse {
    const KEY: ApiKey = ApiKey::AlterPartitionReassignments;
    const IS_RESPONSE: bool = true;
}
