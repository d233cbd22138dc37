//! Parsing, compatibility checks and validation of Avro, Protobuf and JSON schemas.
