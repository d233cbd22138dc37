//! Converts the values of Sparkplug metrics to JSON (Sparkplug 3.0 §6.4.16 and §6.4.17).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value as Json};

use super::payload::{DataSet, Metric, Property, PropertySet, Scalar};

/// Maximum number of values in a Sparkplug payload. A metric counts as ten.
const SPARKPLUG_VALUES_MAX: usize = 100_000;
pub(super) const VALUES_PER_METRIC: usize = 10;
/// The length of the name of a data set's column for which each cell counts as one more value.
const NAME_BYTES_PER_VALUE: usize = 32;

/// The names of the data types by their numbers.
const TYPE_NAMES: &str = "Unknown Int8 Int16 Int32 Int64 UInt8 UInt16 UInt32 UInt64 Float Double Boolean \
    String DateTime Text UUID DataSet Bytes File Template PropertySet PropertySetList Int8Array \
    Int16Array Int32Array Int64Array UInt8Array UInt16Array UInt32Array UInt64Array FloatArray \
    DoubleArray BooleanArray StringArray DateTimeArray";

/// Returns the name of a data type, unless it is unknown.
pub(super) fn type_name(datatype: u32) -> Option<&'static str> {
    if datatype == 0 { None } else { TYPE_NAMES.split(' ').nth(datatype as usize) }
}

/// Converts the values of one payload, and limits their number.
#[derive(Debug, Default)]
pub(super) struct Converter {
    values: usize,
}

impl Converter {
    pub(super) fn count(&mut self, values: usize) -> Result<(), String> {
        self.values += values;
        if self.values > SPARKPLUG_VALUES_MAX {
            return Err(format!(
                "the Sparkplug payload has more than {SPARKPLUG_VALUES_MAX} values"
            ));
        }
        Ok(())
    }

    /// Returns the value of a metric. A template is an object of its members' values.
    pub(super) fn value(&mut self, metric: Metric, datatype: u32) -> Result<Json, String> {
        let Metric { int, long, float, double, boolean, string, .. } = metric;
        if metric.is_null {
            Ok(Json::Null)
        } else if let Some(bytes) = metric.bytes {
            self.bytes(&bytes, datatype)
        } else if let Some(data_set) = metric.data_set {
            self.rows(*data_set)
        } else if let Some(template) = metric.template {
            self.count(template.metrics.len())?;
            let mut members = Map::new();
            for mut member in template.metrics {
                let name = member.name.take().unwrap_or_default();
                let datatype = member.datatype;
                members.insert(name, self.value(member, datatype)?);
            }
            Ok(members.into())
        } else {
            Ok(scalar(Scalar { int, long, float, double, boolean, string }, datatype))
        }
    }

    /// Returns the properties as an object. A nested set of properties is `null`.
    pub(super) fn properties(&mut self, set: PropertySet) -> Result<Json, String> {
        self.count(set.keys.len())?;
        let convert = |Property { datatype, int, long, float, double, boolean, string }| {
            scalar(Scalar { int, long, float, double, boolean, string }, datatype)
        };
        Ok(Json::Object(set.keys.into_iter().zip(set.values.into_iter().map(convert)).collect()))
    }

    /// Returns a data set as a list with an object for each row.
    fn rows(&mut self, DataSet { columns, types, rows }: DataSet) -> Result<Json, String> {
        let names: usize = columns.iter().map(|name| 1 + name.len() / NAME_BYTES_PER_VALUE).sum();
        self.count(rows.len().saturating_mul(1 + names))?;
        let rows = rows.into_iter().map(|row| {
            let cells = row.elements.into_iter().zip(&types).map(|(cell, own)| scalar(cell, *own));
            Json::Object(columns.iter().cloned().zip(cells).collect())
        });
        Ok(rows.collect())
    }

    /// Returns an array as a list, and other bytes in Base64.
    fn bytes(&mut self, bytes: &[u8], datatype: u32) -> Result<Json, String> {
        Ok(match type_name(datatype).unwrap_or_default() {
            "Int8Array" => self.array(bytes, |item| i8::from_le_bytes(item).into())?,
            "Int16Array" => self.array(bytes, |item| i16::from_le_bytes(item).into())?,
            "Int32Array" => self.array(bytes, |item| i32::from_le_bytes(item).into())?,
            "Int64Array" | "DateTimeArray" => {
                self.array(bytes, |item| i64::from_le_bytes(item).into())?
            }
            "UInt8Array" => self.array(bytes, |item| u8::from_le_bytes(item).into())?,
            "UInt16Array" => self.array(bytes, |item| u16::from_le_bytes(item).into())?,
            "UInt32Array" => self.array(bytes, |item| u32::from_le_bytes(item).into())?,
            "UInt64Array" => self.array(bytes, |item| u64::from_le_bytes(item).into())?,
            "FloatArray" => self.array(bytes, |item| float(f32::from_le_bytes(item)))?,
            "DoubleArray" => self.array(bytes, |item| f64::from_le_bytes(item).into())?,
            "BooleanArray" => {
                // The number of items precedes their bits, which start at the highest of each byte.
                let (count, bits) = bytes.split_first_chunk::<4>().ok_or_else(truncated)?;
                let count = u32::from_le_bytes(*count) as usize;
                let bits = bits.get(..count.div_ceil(8)).ok_or_else(truncated)?;
                self.count(count)?;
                (0..count).map(|index| bits[index / 8] & (0x80 >> (index % 8)) != 0).collect()
            }
            "StringArray" => {
                let text = String::from_utf8_lossy(bytes);
                self.count(text.matches('\0').count())?;
                text.split_terminator('\0').collect()
            }
            _ => STANDARD.encode(bytes).into(),
        })
    }

    fn array<const N: usize>(
        &mut self,
        bytes: &[u8],
        convert: impl Fn([u8; N]) -> Json,
    ) -> Result<Json, String> {
        let (items, []) = bytes.as_chunks::<N>() else { return Err(truncated()) };
        self.count(items.len())?;
        Ok(items.iter().copied().map(convert).collect())
    }
}

fn truncated() -> String {
    "an array in the Sparkplug payload is truncated".to_owned()
}

/// Returns the double with the digits of a float, so that 0.1 stays 0.1.
fn float(value: f32) -> Json {
    value.to_string().parse::<f64>().map_or(Json::Null, Json::from)
}

/// Signed integers are sent in unsigned fields, and so need their type.
fn scalar(value: Scalar, datatype: u32) -> Json {
    if let Some(bits) = value.long.or(value.int.map(u64::from)) {
        return match type_name(datatype).unwrap_or_default() {
            "Int8" => (bits as i8).into(),
            "Int16" => (bits as i16).into(),
            "Int32" => (bits as i32).into(),
            "Int64" => (bits as i64).into(),
            _ => bits.into(),
        };
    }
    let number = value.float.map(float).or(value.double.map(Json::from));
    number.or(value.boolean.map(Json::from)).or(value.string.map(Json::from)).unwrap_or_default()
}
