//! A schema registry with the REST API of Confluent Schema Registry, without I/O (ADR 75).
//!
//! ```text
//! format                              the formats and their limits
//! context                             the qualified names of subjects
//! pattern                             the regular expressions of JSON Schema
//! protobuf_imports                    built-in files
//! protobuf_types, protobuf_payload    the message types of a schema, and the check of a payload
//! protobuf_json                       the JSON form of a payload
//! protobuf_text                       the text of a compiled file
//! avro, protobuf, json                parsing and normalization
//! json_compatibility, protobuf_compatibility
//! validator                           checks payloads of any format, on a worker
//! job                                 parses, compares and decodes, in a sandbox process
//! state                               the schemas and subjects of a tenant, and their rows
//! registry                            the coordinator that stores them, and payload validation
//! payload_schema                      the fields of a schema and payloads as JSON, for pipelines and sinks
//! api                                 the REST API, as a function of a request and a state
//! ```
//!
//! References are resolved only among registered schemas, never from a network or a file system.

mod api;
mod avro;
mod context;
mod format;
mod job;
mod json;
mod json_compatibility;
mod pattern;
mod payload_schema;
mod protobuf;
mod protobuf_compatibility;
mod protobuf_imports;
mod protobuf_json;
mod protobuf_payload;
mod protobuf_text;
mod protobuf_types;
mod registry;
mod state;
mod validator;

pub use api::{Access, Analyzer, ApiError, ApiRequest, Outcome, execute};
pub use job::{Analysis, AnalysisJob, DecodeJob};
pub use payload_schema::{FieldType, PayloadSchema, SchemasById};
pub use registry::{Registry, RegistryCoordinator, Statistics, WriteResult, allows};
pub use state::{State, SubjectSummary};
