//! Passes metric values to the `prometheus-client` encoder.
//!
//! The counters live in the driver, broker and storage engine, which do not depend on a metrics
//! library. Collectors read them at each scrape and emit them through [`MetricsEncoder`].

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use storage::HistogramSnapshot;

use super::recording::{RecordedFamily, Recording};

/// The value of a sample.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value {
    Integer(u64),
    Float(f64),
}

impl From<u64> for Value {
    fn from(value: u64) -> Self {
        Self::Integer(value)
    }
}

impl From<&AtomicU64> for Value {
    fn from(value: &AtomicU64) -> Self {
        Self::Integer(value.load(Ordering::Relaxed))
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Integer(value.into())
    }
}

impl From<f64> for Value {
    /// Converts a whole number to an integer, so that a count is printed as `3` and not as `3.0`.
    fn from(value: f64) -> Self {
        let is_whole = value.fract() == 0.0 && (0.0..1e15).contains(&value);
        if is_whole { Self::Integer(value as u64) } else { Self::Float(value) }
    }
}

/// Emits the metric families of one collector. Names are given in full, including `_total`.
pub(super) enum MetricsEncoder<'a> {
    Text(DescriptorEncoder<'a>),
    /// Keeps the metrics in memory. A histogram becomes one family for each of its parts.
    Recording(&'a mut Recording),
}

impl<'a> MetricsEncoder<'a> {
    pub(super) fn new(encoder: DescriptorEncoder<'a>) -> Self {
        Self::Text(encoder)
    }

    /// Starts a family of counters.
    ///
    /// The library appends `_total` to every counter. A name without that suffix, as other systems
    /// have them, is therefore emitted as `untyped`, which Prometheus queries in the same way.
    pub(super) fn counters<'s>(
        &'s mut self,
        name: &'s str,
        help: &'s str,
    ) -> Result<Family<'s>, fmt::Error> {
        match name.strip_suffix("_total") {
            Some(stem) => self.family(stem, help, MetricType::Counter),
            None => self.family(name, help, MetricType::Unknown),
        }
    }

    /// Starts a family of gauges.
    pub(super) fn gauges<'s>(
        &'s mut self,
        name: &'s str,
        help: &'s str,
    ) -> Result<Family<'s>, fmt::Error> {
        self.family(name, help, MetricType::Gauge)
    }

    /// Emits a counter without labels.
    pub(super) fn counter(
        &mut self,
        name: &str,
        help: &str,
        value: impl Into<Value>,
    ) -> fmt::Result {
        self.counters(name, help)?.sample(&[], value)
    }

    /// Emits a gauge without labels.
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Into<Value>) -> fmt::Result {
        self.gauges(name, help)?.sample(&[], value)
    }

    /// Emits a histogram without labels.
    pub(super) fn histogram(&mut self, name: &str, histogram: &HistogramSnapshot) -> fmt::Result {
        let Self::Text(encoder) = self else { return self.histogram_parts(name, histogram) };

        // The snapshot's buckets are cumulative, but the library expects the count of each bucket.
        let mut buckets = Vec::new();
        let mut previous = 0;
        for &(bound, total) in &histogram.buckets {
            buckets.push((bound, total.saturating_sub(previous)));
            previous = total;
        }

        encoder
            .encode_descriptor(name, histogram.help, None, MetricType::Histogram)?
            .encode_histogram::<NoLabelSet>(histogram.sum, histogram.count, &buckets, None)
    }

    fn histogram_parts(&mut self, name: &str, histogram: &HistogramSnapshot) -> fmt::Result {
        let HistogramSnapshot { help, buckets, count, sum, .. } = histogram;
        let bucket = format!("{name}_bucket");
        let mut family = self.counters(&bucket, help)?;
        for (bound, total) in buckets {
            family.sample(&[("le", &bound.to_string())], *total)?;
        }
        family.sample(&[("le", "+Inf")], *count)?;
        self.counter(&format!("{name}_sum"), help, *sum)?;
        self.counter(&format!("{name}_count"), help, *count)
    }

    fn family<'s>(
        &'s mut self,
        name: &'s str,
        help: &'s str,
        kind: MetricType,
    ) -> Result<Family<'s>, fmt::Error> {
        let is_counter = matches!(kind, MetricType::Counter);
        Ok(match self {
            Self::Text(encoder) => Family::Text {
                encoder: encoder.encode_descriptor(name, help, None, kind)?,
                is_counter,
            },
            Self::Recording(recording) => {
                let name = if is_counter { format!("{name}_total") } else { name.to_owned() };
                Family::Recording(recording.family(&name, help, is_counter))
            }
        })
    }

    /// Emits the metrics of a recording.
    pub(super) fn replay(&mut self, recording: &Recording) -> fmt::Result {
        for RecordedFamily { name, help, is_counter, samples } in recording.families() {
            let mut family =
                if *is_counter { self.counters(name, help)? } else { self.gauges(name, help)? };
            for (labels, value) in samples {
                let labels: Vec<_> = labels.iter().map(|(name, text)| (&**name, &**text)).collect();
                family.sample(&labels, *value)?;
            }
        }
        Ok(())
    }
}

/// A metric family whose samples are being emitted.
pub(super) enum Family<'a> {
    Text { encoder: MetricEncoder<'a>, is_counter: bool },
    Recording(&'a mut RecordedFamily),
}

impl Family<'_> {
    /// Emits one sample. Labels with an empty value are omitted, which is equivalent in Prometheus.
    pub(super) fn sample(
        &mut self,
        labels: &[(&str, &str)],
        value: impl Into<Value>,
    ) -> fmt::Result {
        let labels: Vec<_> = labels.iter().copied().filter(|(_, text)| !text.is_empty()).collect();
        let (mut encoder, is_counter) = match self {
            Self::Text { encoder, is_counter } => (encoder.encode_family(&labels)?, *is_counter),
            Self::Recording(family) => {
                record_sample(family, &labels, value.into());
                return Ok(());
            }
        };

        match (is_counter, value.into()) {
            (true, Value::Integer(value)) => {
                encoder.encode_counter::<NoLabelSet, _, u64>(&value, None)
            }
            (true, Value::Float(value)) => {
                encoder.encode_counter::<NoLabelSet, _, u64>(&value, None)
            }
            (false, Value::Integer(value)) => encoder.encode_gauge(&value),
            (false, Value::Float(value)) => encoder.encode_gauge(&value),
        }
    }
}

fn record_sample(family: &mut RecordedFamily, labels: &[(&str, &str)], value: Value) {
    let value = match value {
        Value::Integer(value) => value as f64,
        Value::Float(value) if value.is_finite() => value,
        // A recording is sent to other nodes as JSON, which has only finite numbers.
        Value::Float(_) => return,
    };
    let owned = |(name, text): &(&str, &str)| ((*name).to_owned(), (*text).to_owned());
    family.add(labels.iter().map(owned).collect(), value);
}

#[cfg(test)]
mod tests {
    use prometheus_client::collector::Collector;
    use prometheus_client::encoding::prometheus_text;
    use prometheus_client::registry::Registry;

    use super::*;

    type Emit = fn(&mut MetricsEncoder<'_>) -> fmt::Result;

    #[derive(Debug)]
    struct TestCollector(Emit);

    impl Collector for TestCollector {
        fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
            (self.0)(&mut MetricsEncoder::new(encoder))
        }
    }

    fn encode(mut registry: Registry, emit: Emit) -> String {
        registry.register_collector(Box::new(TestCollector(emit)));
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).unwrap();
        text
    }

    fn samples(text: &str) -> Vec<&str> {
        text.lines().filter(|line| !line.starts_with('#')).collect()
    }

    #[test]
    fn samples_have_prefix_and_escaped_labels() {
        let text = encode(Registry::with_prefix("robust"), |out| {
            out.gauge("a", "A.", 1.0)?;
            let mut family = out.gauges("b", "B.")?;
            family.sample(&[("tenant", ""), ("x", "1"), ("y", "2")], 2.5)?;
            // Clients choose the names of sessions and queues.
            family.sample(&[("x", "a\\\"\nb")], 1_u64)
        });
        let expected =
            ["robust_a 1", r#"robust_b{x="1",y="2"} 2.5"#, r#"robust_b{x="a\\\"\nb"} 1"#];
        assert_eq!(samples(&text), expected);
    }

    #[test]
    fn samples_have_constant_labels() {
        let registry = Registry::with_labels([("node".into(), "n".into())].into_iter());
        let text = encode(registry, |out| {
            out.gauge("a", "A.", 1_u64)?;
            out.gauges("b", "B.")?.sample(&[("x", "1")], 2_u64)
        });
        assert_eq!(samples(&text), [r#"a{node="n"} 1"#, r#"b{node="n",x="1"} 2"#]);
    }

    #[test]
    fn counter_keeps_its_name_with_and_without_total_suffix() {
        let text = encode(Registry::default(), |out| {
            out.counter("a_total", "A.", 1_u64)?;
            out.counter("b", "B.", 2_u64)
        });
        let expected = "# HELP a_total A.\n# TYPE a_total counter\na_total 1\n\
                        # HELP b B.\n# TYPE b untyped\nb 2\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn histogram_buckets_are_cumulative_and_end_with_infinity() {
        let text = encode(Registry::default(), |out| {
            let buckets = vec![(0.5, 1), (1.0, 3)];
            out.histogram(
                "a",
                &HistogramSnapshot { name: "a", help: "A.", buckets, count: 4, sum: 9.5 },
            )
        });
        let expected = [
            r#"a_bucket{le="0.5"} 1"#,
            r#"a_bucket{le="1"} 3"#,
            r#"a_bucket{le="+Inf"} 4"#,
            "a_sum 9.5",
            "a_count 4",
        ];
        assert_eq!(samples(&text), expected);
    }
}
