//! The filters of the filter views. Their subjects have a capture lease that never ends.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use catalog::Stream;
use model::index::FilterIndex;
use model::subject::Subject;

#[derive(Debug, smart_default::SmartDefault)]
pub(super) struct ViewFilters {
    /// The id of each view, by its filter. The catalog accounts for the memory.
    index: FilterIndex<[u8; 16]>,
    #[default(Arc::new(AtomicI64::new(i64::MAX)))]
    lease: Arc<AtomicI64>,
}

impl ViewFilters {
    /// Adds or removes the filter of a view.
    pub(super) fn set(&mut self, view: &Stream, is_active: bool) {
        for filter in &view.filters {
            if is_active {
                self.index.insert(filter, view.id);
            } else {
                self.index.remove(filter, &view.id);
            }
        }
    }

    /// Returns the lease of a subject that a view presents.
    pub(super) fn lease(&self, subject: &Subject) -> Option<Arc<AtomicI64>> {
        let mut is_matched = false;
        if !self.index.is_empty() {
            self.index.matching_filters(subject, |_| is_matched = true);
        }
        is_matched.then(|| self.lease.clone())
    }
}
