//! Parses the server's `/metrics` page (Prometheus text format).

use std::collections::BTreeMap;

use admin_api::NODE_LABEL;

use super::command_context::CommandContext;
use super::error::{CliError, CliResult, ErrorClass};
use super::http::Resource;

/// One sample line: `name{labels} value`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Sample<'a> {
    /// The whole line.
    pub(crate) line: &'a str,
    /// The metric name with its labels.
    pub(crate) series: &'a str,
    /// The metric name.
    pub(crate) name: &'a str,
    /// The value.
    pub(crate) value: f64,
}

impl Sample<'_> {
    /// Returns the value of a label, without unescaping it.
    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        let (_, rest) = self.series.split_once(&format!("{name}=\""))?;
        let mut is_escaped = false;
        let end = rest.find(|letter| {
            let is_end = letter == '"' && !is_escaped;
            is_escaped = letter == '\\' && !is_escaped;
            is_end
        })?;
        Some(&rest[..end])
    }
}

/// The server's metrics at one point in time.
#[derive(Clone, Debug)]
pub(crate) struct MetricsSnapshot(String);

impl MetricsSnapshot {
    /// Fetches the metrics from the server.
    pub(crate) fn fetch(cx: &CommandContext) -> CliResult<Self> {
        Self::fetch_page(cx, "/metrics")
    }

    /// Fetches the metrics of all nodes of the server's cluster, or those of a single node.
    pub(crate) fn fetch_cluster(cx: &CommandContext) -> CliResult<Self> {
        Self::fetch_page(cx, "/metrics?scope=cluster")
    }

    fn fetch_page(cx: &CommandContext, path: &str) -> CliResult<Self> {
        let (status, page) = cx.api.page(&Resource::page(path))?;
        if status != 200 {
            let text = format!("failed to fetch {}/metrics: HTTP {status}", cx.api.url());
            return Err(CliError::new(ErrorClass::Failed, text));
        }
        Ok(Self(page))
    }

    /// Returns the name and the metrics of each node that has answered. A single node has no name.
    pub(crate) fn nodes(&self) -> Vec<(Option<String>, Self)> {
        let answered = self.by_label("cluster_node_answered", NODE_LABEL);
        if answered.is_empty() {
            return vec![(None, self.clone())];
        }
        let of_node = |(name, _): (String, f64)| {
            let samples = self.samples().filter(|sample| sample.label(NODE_LABEL) == Some(&name));
            let page = samples.map(|sample| sample.line).collect::<Vec<_>>().join("\n");
            (Some(name), Self(page))
        };
        answered.into_iter().filter(|(_, value)| *value > 0.0).map(of_node).collect()
    }

    /// Returns the name of each node that has not answered, with the reason.
    pub(crate) fn missing_nodes(&self) -> Vec<String> {
        let missing = self.family("cluster_node_answered").filter(|sample| sample.value == 0.0);
        let describe = |sample: Sample<'_>| {
            let [name, error] =
                [NODE_LABEL, "error"].map(|label| sample.label(label).unwrap_or_default());
            format!("{name} ({})", error.replace("\\\"", "\""))
        };
        missing.map(describe).collect()
    }

    /// Returns the increase of a counter since an earlier snapshot, grouped by the value of a label.
    /// A series that is new or has been reset adds nothing, as after the restart of a node.
    pub(crate) fn increase(&self, before: &Self, name: &str, label: &str) -> BTreeMap<String, f64> {
        let before: BTreeMap<_, _> =
            before.family(name).map(|sample| (sample.series, sample.value)).collect();
        let mut sums = BTreeMap::new();
        for sample in self.family(name) {
            let Some(group) = sample.label(label) else { continue };
            let earlier = before.get(sample.series).copied().unwrap_or(sample.value);
            *sums.entry(group.to_owned()).or_default() += (sample.value - earlier).max(0.0);
        }
        sums
    }

    /// Returns all samples in page order.
    pub(crate) fn samples(&self) -> impl Iterator<Item = Sample<'_>> {
        self.0.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            let name = series.split_once('{').map_or(series, |(name, _)| name);
            Some(Sample { line, series, name, value: value.parse().ok()? })
        })
    }

    /// Returns the sum of a metric family. `name` omits the `robust_` prefix.
    pub(crate) fn sum(&self, name: &str) -> f64 {
        self.family(name).map(|sample| sample.value).sum()
    }

    /// Returns the sum as a non-negative integer.
    pub(crate) fn count(&self, name: &str) -> u64 {
        // Counts below 2^53 are exact in an `f64`, and the cast saturates.
        self.sum(name).max(0.0) as u64
    }

    /// Returns the sums of a metric family, grouped by the value of a label.
    pub(crate) fn by_label(&self, name: &str, label: &str) -> BTreeMap<String, f64> {
        let mut sums = BTreeMap::new();
        for sample in self.family(name) {
            if let Some(value) = sample.label(label) {
                *sums.entry(value.to_owned()).or_default() += sample.value;
            }
        }
        sums
    }

    /// Returns the upper bound of the histogram bucket that contains the quantile, or `None` if the
    /// histogram is empty.
    pub(crate) fn quantile(&self, name: &str, quantile: f64) -> Option<f64> {
        let name = format!("{name}_bucket");
        let buckets = self
            .family(&name)
            .filter_map(|sample| Some((sample.label("le")?.parse::<f64>().ok()?, sample.value)));
        let buckets: Vec<_> = buckets.collect();

        // Buckets are cumulative, so the last one counts all observations.
        let (_, total) = buckets.last().filter(|(_, total)| *total > 0.0)?;
        buckets.iter().find(|(_, below)| *below >= total * quantile).map(|(bound, _)| *bound)
    }

    fn family(&self, name: &str) -> impl Iterator<Item = Sample<'_>> {
        self.samples().filter(move |sample| sample.name.strip_prefix("robust_") == Some(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_summed_by_family_and_label() {
        let page = "\
# TYPE robust_a counter
robust_a{protocol=\"x\",of=\"1\"} 1
robust_a{protocol=\"x\",of=\"2\"} 2
robust_a{protocol=\"y \\\"z\",of=\"2\"} 4
robust_b 2.5
broken
robust_c_bucket{le=\"0.1\"} 90
robust_c_bucket{le=\"1\"} 99
robust_c_bucket{le=\"+Inf\"} 100
";
        let metrics = MetricsSnapshot(page.to_owned());
        assert_eq!((metrics.count("a"), metrics.sum("b"), metrics.count("d")), (7, 2.5, 0));
        let by = metrics.by_label("a", "protocol");
        assert_eq!(
            by.into_iter().collect::<Vec<_>>(),
            [("x".to_owned(), 3.0), ("y \\\"z".to_owned(), 4.0)]
        );
        assert_eq!(metrics.quantile("c", 0.99), Some(1.0));
        assert_eq!(metrics.quantile("c", 0.5), Some(0.1));
        assert_eq!(metrics.quantile("d", 0.5), None);
    }
}
