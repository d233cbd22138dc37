//! The Protobuf messages of a Sparkplug B payload (Sparkplug 3.0 §6.4), without the fields that are not
//! decoded.

use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Payload {
    #[prost(uint64, optional, tag = "1")]
    pub(super) timestamp: Option<u64>,
    #[prost(message, repeated, tag = "2")]
    pub(super) metrics: Vec<Metric>,
    #[prost(uint64, optional, tag = "3")]
    pub(super) seq: Option<u64>,
}

/// The fields of a payload that can wrap a compressed one.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Envelope {
    #[prost(string, tag = "4")]
    pub(super) uuid: String,
    #[prost(bytes = "vec", tag = "5")]
    pub(super) body: Vec<u8>,
}

/// The fields of a birth's metric that later messages can leave out.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Declaration {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(uint64, optional, tag = "2")]
    pub(super) alias: Option<u64>,
    #[prost(uint32, tag = "4")]
    pub(super) datatype: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Metric {
    #[prost(string, optional, tag = "1")]
    pub(super) name: Option<String>,
    #[prost(uint64, optional, tag = "2")]
    pub(super) alias: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    pub(super) timestamp: Option<u64>,
    #[prost(uint32, tag = "4")]
    pub(super) datatype: u32,
    #[prost(bool, tag = "5")]
    pub(super) is_historical: bool,
    #[prost(bool, tag = "6")]
    pub(super) is_transient: bool,
    #[prost(bool, tag = "7")]
    pub(super) is_null: bool,
    #[prost(message, optional, boxed, tag = "9")]
    pub(super) properties: Option<Box<PropertySet>>,
    #[prost(uint32, optional, tag = "10")]
    pub(super) int: Option<u32>,
    #[prost(uint64, optional, tag = "11")]
    pub(super) long: Option<u64>,
    #[prost(float, optional, tag = "12")]
    pub(super) float: Option<f32>,
    #[prost(double, optional, tag = "13")]
    pub(super) double: Option<f64>,
    #[prost(bool, optional, tag = "14")]
    pub(super) boolean: Option<bool>,
    #[prost(string, optional, tag = "15")]
    pub(super) string: Option<String>,
    #[prost(bytes = "vec", optional, tag = "16")]
    pub(super) bytes: Option<Vec<u8>>,
    #[prost(message, optional, boxed, tag = "17")]
    pub(super) data_set: Option<Box<DataSet>>,
    #[prost(message, optional, boxed, tag = "18")]
    pub(super) template: Option<Box<Template>>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Template {
    #[prost(message, repeated, tag = "2")]
    pub(super) metrics: Vec<Metric>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DataSet {
    #[prost(string, repeated, tag = "2")]
    pub(super) columns: Vec<String>,
    #[prost(uint32, repeated, tag = "3")]
    pub(super) types: Vec<u32>,
    #[prost(message, repeated, tag = "4")]
    pub(super) rows: Vec<Row>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Row {
    #[prost(message, repeated, tag = "1")]
    pub(super) elements: Vec<Scalar>,
}

/// The value of a cell of a data set. Metrics and properties have the same fields under other tags.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Scalar {
    #[prost(uint32, optional, tag = "1")]
    pub(super) int: Option<u32>,
    #[prost(uint64, optional, tag = "2")]
    pub(super) long: Option<u64>,
    #[prost(float, optional, tag = "3")]
    pub(super) float: Option<f32>,
    #[prost(double, optional, tag = "4")]
    pub(super) double: Option<f64>,
    #[prost(bool, optional, tag = "5")]
    pub(super) boolean: Option<bool>,
    #[prost(string, optional, tag = "6")]
    pub(super) string: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PropertySet {
    #[prost(string, repeated, tag = "1")]
    pub(super) keys: Vec<String>,
    #[prost(message, repeated, tag = "2")]
    pub(super) values: Vec<Property>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Property {
    #[prost(uint32, tag = "1")]
    pub(super) datatype: u32,
    #[prost(uint32, optional, tag = "3")]
    pub(super) int: Option<u32>,
    #[prost(uint64, optional, tag = "4")]
    pub(super) long: Option<u64>,
    #[prost(float, optional, tag = "5")]
    pub(super) float: Option<f32>,
    #[prost(double, optional, tag = "6")]
    pub(super) double: Option<f64>,
    #[prost(bool, optional, tag = "7")]
    pub(super) boolean: Option<bool>,
    #[prost(string, optional, tag = "8")]
    pub(super) string: Option<String>,
}
