//! Metrics in memory, which can be sent to another node and added up.

use serde::{Deserialize, Serialize};

/// The names and values of the labels of a sample.
type Labels = Vec<(String, String)>;

/// The samples of one metric.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RecordedFamily {
    /// The full name, without the prefix of the registry.
    pub(super) name: String,
    pub(super) help: String,
    pub(super) is_counter: bool,
    pub(super) samples: Vec<(Labels, f64)>,
}

impl RecordedFamily {
    /// Adds a value to the sample with these labels.
    pub(super) fn add(&mut self, labels: Labels, value: f64) {
        match self.samples.iter_mut().find(|(existing, _)| *existing == labels) {
            Some((_, sum)) => *sum += value,
            None => self.samples.push((labels, value)),
        }
    }
}

/// Counters and gauges, in the order of their first use.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Recording(Vec<RecordedFamily>);

impl Recording {
    pub(super) fn families(&self) -> &[RecordedFamily] {
        &self.0
    }

    /// Returns the family with this name, which is created if it is new.
    pub(super) fn family(
        &mut self,
        name: &str,
        help: &str,
        is_counter: bool,
    ) -> &mut RecordedFamily {
        let index = self.0.iter().position(|family| family.name == name).unwrap_or_else(|| {
            let name = name.to_owned();
            let help = help.to_owned();
            self.0.push(RecordedFamily { name, help, is_counter, samples: Vec::new() });
            self.0.len() - 1
        });
        &mut self.0[index]
    }

    /// Adds the samples of other families to those with the same name and labels.
    pub(super) fn add<'a>(&mut self, others: impl IntoIterator<Item = &'a RecordedFamily>) {
        for RecordedFamily { name, help, is_counter, samples } in others {
            let family = self.family(name, help, *is_counter);
            samples.iter().for_each(|(labels, value)| family.add(labels.clone(), *value));
        }
    }

    /// Adds the samples of another recording as series of their own, with one more label.
    #[cfg(feature = "standard")]
    pub(super) fn add_labeled(&mut self, other: &Self, (label, text): (&str, &str)) {
        for RecordedFamily { name, help, is_counter, samples } in &other.0 {
            let labeled = samples.iter().map(|(labels, value)| {
                ([&[(label.to_owned(), text.to_owned())], &labels[..]].concat(), *value)
            });
            self.family(name, help, *is_counter).samples.extend(labeled);
        }
    }

    fn samples(&self, name: &str) -> &[(Labels, f64)] {
        self.0.iter().find(|family| family.name == name).map_or(&[], |family| &family.samples)
    }

    /// Returns the sum of the samples of a metric that have all these labels.
    pub(crate) fn sum(&self, name: &str, wanted: &[(&str, &str)]) -> f64 {
        let has_all = |labels: &Labels| {
            wanted.iter().all(|pair| labels.iter().any(|(name, text)| (&**name, &**text) == *pair))
        };
        let matching = self.samples(name).iter().filter(|(labels, _)| has_all(labels));
        matching.fold(0.0, |sum, (_, value)| sum + value)
    }

    /// Like [`Self::sum`], for a metric that counts. Counts below 2^53 are exact.
    pub(crate) fn count(&self, name: &str, wanted: &[(&str, &str)]) -> u64 {
        self.sum(name, wanted) as u64
    }

    /// Returns the count of all samples of a metric.
    pub(crate) fn value(&self, name: &str) -> u64 {
        self.count(name, &[])
    }
}
