//! The filters in the `from` of a pipeline or a sink.

use std::fmt;

use model::filter::{Filter, WildcardScope};
use model::subject::Subject;

/// Maximum number of filters in one `from`.
const FILTERS_MAX: usize = 16;

/// The subjects that match any of several filters.
#[derive(Clone, Debug)]
pub struct FilterSet {
    filters: Vec<Filter>,
    covering: Filter,
}

impl FilterSet {
    /// Combines filters. Their order has no meaning.
    ///
    /// # Errors
    ///
    /// Returns a message if there are none or too many.
    pub fn new(mut filters: Vec<Filter>) -> Result<Self, String> {
        if !(1..=FILTERS_MAX).contains(&filters.len()) {
            return Err(format!("expected 1 to {FILTERS_MAX} filters"));
        }
        filters.sort_unstable();
        filters.dedup();

        // The covering filter is one of the filters, or else a parent of the first, narrowest
        // first.
        let first = filters[0].to_string();
        let parents = first.rmatch_indices('/').map(|(at, _)| format!("{}/#", &first[..at]));
        let parents = parents.filter_map(|text| Filter::mqtt(&text.into()).ok());
        let mut candidates = filters.iter().cloned().chain(parents);
        let covering =
            candidates.find(|wide| filters.iter().all(|one| wide == one || wide.covers(one)));
        let covering = covering.unwrap_or_else(|| Filter::everything(WildcardScope::All));
        Ok(Self { filters, covering })
    }

    /// Iterates over the filters, of which there is at least one.
    pub fn iter(&self) -> std::slice::Iter<'_, Filter> {
        self.filters.iter()
    }

    /// Returns `true` if a filter matches the subject.
    pub fn matches(&self, subject: &Subject) -> bool {
        self.iter().any(|filter| filter.matches(subject))
    }

    /// Returns one filter that matches these subjects, and possibly others.
    pub fn covering(&self) -> &Filter {
        &self.covering
    }
}

impl From<Filter> for FilterSet {
    fn from(filter: Filter) -> Self {
        Self { filters: vec![filter.clone()], covering: filter }
    }
}

impl fmt::Display for FilterSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.iter().map(Filter::to_string)).join(", "))
    }
}
