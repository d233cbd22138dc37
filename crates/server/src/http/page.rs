//! A page in Prometheus' text format.

use std::fmt::{Display, Write};

use storage::HistogramSnapshot;

/// Text that grows family by family.
#[derive(Debug)]
pub(super) struct Page {
    text: String,
    /// What every name begins with.
    prefix: &'static str,
    /// Labels that every sample has.
    common: Vec<(&'static str, String)>,
}

impl Page {
    /// An empty page.
    pub(super) fn new(prefix: &'static str, common: Vec<(&'static str, String)>) -> Self {
        Self { text: String::with_capacity(32 * 1024), prefix, common }
    }

    pub(super) fn into_text(self) -> String {
        self.text
    }

    /// Begins a family.
    pub(super) fn family(&mut self, name: &str, kind: &str, help: &str) {
        let prefix = self.prefix;
        // Writing to a string does not fail.
        let _ = writeln!(self.text, "# HELP {prefix}{name} {help}\n# TYPE {prefix}{name} {kind}");
    }

    /// A line for whoever reads the page.
    pub(super) fn comment(&mut self, text: &str) {
        let _ = writeln!(self.text, "# {text}");
    }

    /// A family with one sample.
    pub(super) fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, &[], value);
    }

    pub(super) fn histogram(&mut self, name: &str, distribution: &HistogramSnapshot) {
        let HistogramSnapshot { help, buckets, count, sum, .. } = distribution;
        self.family(name, "histogram", help);
        let bucket = format!("{name}_bucket");
        for (bound, below) in buckets {
            self.sample(&bucket, &[("le", &bound.to_string())], below);
        }
        self.sample(&bucket, &[("le", "+Inf")], count);
        self.sample(&format!("{name}_sum"), &[], sum);
        self.sample(&format!("{name}_count"), &[], count);
    }

    /// One number. A label without text is left out, which means the same.
    pub(super) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let Self { text: out, prefix, common } = self;
        let _ = write!(out, "{prefix}{name}");
        let common = common.iter().map(|(label, text)| (*label, text.as_str()));
        let mut opening = '{';
        let labels = labels.iter().copied().filter(|(_, text)| !text.is_empty());
        for (label, text) in common.chain(labels) {
            let _ = write!(out, "{opening}{label}=\"");
            opening = ',';
            // Names of sessions and queues are their clients' to choose.
            for letter in text.chars() {
                let _ = match letter {
                    '\\' => out.write_str("\\\\"),
                    '"' => out.write_str("\\\""),
                    '\n' => out.write_str("\\n"),
                    other => out.write_char(other),
                };
            }
            out.push('"');
        }
        let closing = if opening == '{' { "" } else { "}" };
        let _ = writeln!(out, "{closing} {value}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_carry_prefix_and_labels() {
        let mut page = Page::new("robust_", Vec::new());
        page.sample("a", &[], 1);
        page.sample("b", &[("x", "1"), ("y", "2")], 2.5);
        page.sample("a", &[("x", "a\\\"\nb")], 1);
        let expected =
            "robust_a 1\nrobust_b{x=\"1\",y=\"2\"} 2.5\nrobust_a{x=\"a\\\\\\\"\\nb\"} 1\n";
        assert_eq!(page.into_text(), expected);
        let mut page = Page::new("", vec![("node", "n".to_owned())]);
        page.sample("a", &[], 1);
        page.sample("b", &[("x", "1")], 2);
        assert_eq!(page.into_text(), "a{node=\"n\"} 1\nb{node=\"n\",x=\"1\"} 2\n");
    }

    #[test]
    fn a_histogram_counts_up_to_each_bound_and_ends_with_all() {
        let mut page = Page::new("", Vec::new());
        let buckets = vec![(0.5, 1), (1.0, 3)];
        let all = HistogramSnapshot { name: "a", help: "b.", buckets, count: 4, sum: 9.5 };
        page.histogram("a", &all);
        let text = page.into_text();
        let lines: Vec<_> = text.lines().skip(2).collect();
        assert_eq!(
            lines,
            [
                "a_bucket{le=\"0.5\"} 1",
                "a_bucket{le=\"1\"} 3",
                "a_bucket{le=\"+Inf\"} 4",
                "a_sum 9.5",
                "a_count 4",
            ]
        );
    }
}
