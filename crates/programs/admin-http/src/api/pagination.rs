//! The parameters, the cursors and the time limit of a page. The broker's [`Pager`] selects its items.

use std::time::{Duration, Instant};

use admin_api::{LIMIT, LIMIT_MAX, Page, PageQuery, SortQuery, SortedPage};
use broker::{Fields, Page as BrokerPage, PageSpec, Pager, SortOrder, UnknownField};
use broker_api::MessageMeter;
use bytes::Bytes;
use security::NameRegex;

use super::cursors::CursorTable;
use super::{ApiResult, HttpError};

/// Maximum length of a `match` pattern in bytes.
const PATTERN_MAX: usize = 1024;
/// Maximum length of `sort` in bytes, which is parsed for each item.
const SORT_MAX: usize = 128;
/// The encoded size of AMQP arguments at which a page ends. Their JSON form can take a hundred times
/// as much memory.
const PAGE_ARGUMENT_BYTES: usize = 256 << 10;
/// Maximum number of items before a sorted page that are held in memory.
const HELD_MAX: usize = 50_000;
/// The number of objects that are scanned while the broker's lock is held.
const SCAN_BATCH: usize = 256;
/// The time after which other requests get the thread. One regular expression can take as long.
const TIME_SLICE: Duration = Duration::from_millis(1);

impl From<UnknownField> for HttpError {
    fn from(UnknownField(field): UnknownField) -> Self {
        Self::invalid(format!("the list cannot be sorted by {field:?}"))
            .hint("use `key` or the name of a count of its items")
    }
}

/// Returns a field such as `message_stats.publish.recent`. Events with commas between them are added.
pub(super) fn meter_figure(meter: &MessageMeter, field: &str) -> Option<u64> {
    let (events, part) = field.strip_prefix("message_stats.")?.split_once('.')?;
    let counts = meter.read(driver::read_clocks().unix_ms);
    let counts = counts.filter(|(name, _)| events.split(',').any(|event| event == *name));
    match part {
        "total" => Some(counts.map(|(_, count)| count.total).sum()),
        "recent" => Some(counts.map(|(_, count)| count.recent).sum()),
        _ => None,
    }
}

/// Limits the work of one list request. A request that has spent its budget returns the items found
/// so far with a cursor, so a selective filter can yield a short or empty page.
#[derive(Debug)]
pub(super) struct ScanBudget {
    deadline: Instant,
    scanned: usize,
}

impl ScanBudget {
    /// The time for each 1,000 requested items.
    const TIME: Duration = Duration::from_millis(30);
    /// Number of objects that are scanned however long it takes, so that the pages of a small list
    /// do not depend on the load of the machine.
    const SCAN_MIN: usize = 10_000;

    /// Counts scanned objects.
    pub(super) fn spend(&mut self, scanned: usize) {
        self.scanned += scanned;
    }

    /// Returns `true` if the request must stop scanning. A spent budget stays spent.
    pub(super) fn is_spent(&self) -> bool {
        self.scanned > Self::SCAN_MIN && Instant::now() >= self.deadline
    }
}

/// The pagination parameters of a request for the list at `path`.
#[derive(Debug)]
pub(super) struct PageRequest {
    pub(super) query: PageQuery,
    pub(super) path: String,
    pub(super) cursors: CursorTable,
}

/// The validated pagination parameters of a list request.
#[derive(Debug)]
pub(super) struct Paginator {
    /// The page starts after this key. An empty key selects the first page.
    pub(super) after: String,
    /// Maximum number of items.
    pub(super) limit: usize,
    pub(super) spec: PageSpec,
    path: String,
    cursors: CursorTable,
}

impl Paginator {
    pub(super) fn of(PageRequest { query, path, cursors }: PageRequest) -> Result<Self, HttpError> {
        let limit = query.limit.unwrap_or(LIMIT);
        if !(1..=LIMIT_MAX).contains(&limit) {
            return Err(HttpError::invalid(format!("limit must be between 1 and {LIMIT_MAX}")));
        }
        if query.pattern.as_ref().is_some_and(|pattern| pattern.len() > PATTERN_MAX) {
            return Err(HttpError::invalid(format!(
                "match must not be longer than {PATTERN_MAX} bytes"
            )));
        }

        let after = cursors.resolve(&path, query.after.unwrap_or_default())?;
        let spec =
            PageSpec { glob: query.pattern, max_bytes: PAGE_ARGUMENT_BYTES, ..PageSpec::default() };
        Ok(Self { after, limit: limit as usize, spec, path, cursors })
    }

    /// Selects the first items of a list that is part of another response.
    pub(super) fn first_page(limit: usize) -> Self {
        let (after, spec, path, cursors) = Default::default();
        Self { after, limit, spec, path, cursors }
    }

    /// Parses the parameters of a page of a list that can be sorted. With `sort`, the scan starts
    /// at the first item and holds all items up to the end of the page, at most `HELD_MAX`.
    pub(super) fn sortable(request: PageRequest, query: SortQuery) -> ApiResult<Self> {
        let mut paginator = Self::of(request)?;
        let Some(sort) = query.sort else {
            return match query.regex {
                Some(_) => Err(HttpError::invalid("regex requires sort; add sort=key")),
                None => Ok(paginator),
            };
        };
        if sort.len() > SORT_MAX {
            return Err(HttpError::invalid(format!(
                "sort must not be longer than {SORT_MAX} bytes"
            )));
        }

        let field = sort.strip_prefix('-').unwrap_or(&sort);
        let field = if field == "key" { None } else { Some(field.to_owned()) };
        paginator.spec.order = Some(SortOrder { field, is_descending: sort.starts_with('-') });
        // The cursor of a sorted list is the number of items before the page, not a key.
        paginator.spec.skipped = usize::try_from(paginator.number_after()?).unwrap_or(usize::MAX);
        paginator.after.clear();
        if paginator.spec.held() > HELD_MAX {
            let text = format!("a sorted list ends after {HELD_MAX} items");
            return Err(HttpError::invalid(text).hint("reverse the order, or add a filter"));
        }

        let regex = query.regex.as_deref().map(NameRegex::parse_small).transpose();
        paginator.spec.regex = regex.map_err(|error| HttpError::invalid(error.to_string()))?;
        Ok(paginator)
    }

    /// Returns an opaque cursor for a scanned key, which the caller may not be allowed to see.
    pub(super) fn opaque(&self, key: String) -> String {
        self.cursors.insert(&self.path, key)
    }

    /// Starts the budget for scanning this page.
    pub(super) fn budget(&self) -> ScanBudget {
        let thousands = u32::try_from(self.limit.div_ceil(1_000)).unwrap_or(1);
        ScanBudget { deadline: Instant::now() + ScanBudget::TIME * thousands, scanned: 0 }
    }

    pub(super) fn is_sorted(&self) -> bool {
        self.spec.order.is_some()
    }

    /// Returns `true` if the key matches the pattern, regardless of the page's bounds.
    pub(super) fn matches(&self, key: &str) -> bool {
        self.spec.matches(key)
    }

    /// Parses `after` for a list with numeric keys.
    pub(super) fn number_after(&self) -> Result<u64, HttpError> {
        if self.after.is_empty() {
            return Ok(0);
        }
        self.after.parse().map_err(|_| {
            HttpError::invalid("after must be a number; pass the `next` value of the previous page")
        })
    }

    /// Builds a page from items in key order. Items before the page are skipped, and the iterator
    /// is not consumed beyond it.
    pub(super) fn page<T>(
        &self,
        items: impl Iterator<Item = T>,
        key: impl Fn(&T) -> &str,
    ) -> Page<T> {
        let matching =
            items.filter(|item| key(item) > self.after.as_str() && self.matches(key(item)));
        self.first(matching, |item| key(item).to_owned())
    }

    /// Builds a page from the first items, which are already filtered.
    pub(super) fn first<T>(
        &self,
        mut matching: impl Iterator<Item = T>,
        key: impl Fn(&T) -> String,
    ) -> Page<T> {
        let page: Vec<T> = matching.by_ref().take(self.limit).collect();
        let has_more = matching.next().is_some();
        let next = if has_more { page.last().map(key) } else { None };
        Page { items: page, next }
    }

    pub(super) fn pager<T>(&self, fields: Fields<T>) -> Pager<'_, T> {
        Pager::new(&self.spec, fields, self.limit)
    }

    /// Offers a batch of items, and lets other requests run meanwhile.
    pub(super) async fn offer<T>(&self, pager: &mut Pager<'_, T>, items: Vec<T>) -> ApiResult<()> {
        let mut since = Instant::now();
        for item in items {
            if !pager.is_full() && pager.count(&item) {
                pager.add(item)?;
            }
            if self.spec.regex.is_some() && since.elapsed() > TIME_SLICE {
                tokio::task::yield_now().await;
                since = Instant::now();
            }
        }
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Returns the page. `scanned` is the cursor at which the budget has ended the scan.
    pub(super) fn finish<T>(
        &self,
        pager: Pager<'_, T>,
        cursor: impl Fn(&T) -> String,
        scanned: Option<String>,
    ) -> SortedPage<T> {
        let total = self.is_sorted().then_some(pager.total);
        let matched = self.is_sorted().then_some(pager.matched);
        let (items, has_more) = pager.finish();
        let next = match has_more {
            true if self.is_sorted() => Some((self.spec.skipped + items.len()).to_string()),
            true => items.last().map(cursor),
            false => scanned,
        };
        SortedPage { items, next, total, matched }
    }

    /// Builds a page from a list in the order of its names. `next_batch` receives the key to start
    /// after and the size of the batch.
    pub(super) async fn scan<T>(
        &self,
        fields: Fields<T>,
        next_batch: impl FnMut(&[u8], usize) -> BrokerPage<T>,
    ) -> ApiResult<SortedPage<T>> {
        let name = fields.name;
        self.scan_by(fields, next_batch, move |item| name(item).into_owned()).await
    }

    /// Collects one page of a list whose keys are not its names. `next_batch` returns the items
    /// after a key, and `cursor` the key of an item. An unsorted page can be short and still have a
    /// cursor, if the scan has spent its budget of work.
    pub(super) async fn scan_by<T>(
        &self,
        fields: Fields<T>,
        mut next_batch: impl FnMut(&[u8], usize) -> BrokerPage<T>,
        cursor: impl Fn(&T) -> String,
    ) -> ApiResult<SortedPage<T>> {
        let mut pager = self.pager(fields);
        let mut budget = self.budget();
        let mut after = Bytes::copy_from_slice(self.after.as_bytes());

        let budget_end_cursor = loop {
            let BrokerPage { items, next } = next_batch(&after, SCAN_BATCH);
            // Charge a batch with results only for its items, because the broker ends a batch early
            // if grants are costly to check. An empty batch is charged in full.
            let examined = if items.is_empty() { SCAN_BATCH } else { items.len() };
            self.offer(&mut pager, items).await?;

            let Some(next) = next else { break None };
            if pager.is_full() {
                break None;
            }
            budget.spend(examined);
            // A sorted page depends on all items, so its scan cannot end early.
            if !self.is_sorted() && budget.is_spent() {
                break Some(self.opaque(String::from_utf8_lossy(&next).into_owned()));
            }
            after = next;
        };
        Ok(self.finish(pager, cursor, budget_end_cursor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(after: &str, limit: usize, pattern: Option<&str>) -> Paginator {
        let (path, cursors) = Default::default();
        Paginator {
            after: after.to_owned(),
            limit,
            spec: PageSpec { glob: pattern.map(str::to_owned), ..PageSpec::default() },
            path,
            cursors,
        }
    }

    #[test]
    fn pages_continue_after_cursor_until_end() {
        let all = ["a", "b", "c", "d"];
        let page = |after, limit| window(after, limit, None).page(all.iter(), |item| item);
        assert_eq!(page("", 2), Page { items: vec![&"a", &"b"], next: Some("b".to_owned()) });
        assert_eq!(page("b", 2), Page { items: vec![&"c", &"d"], next: None });
        assert_eq!(page("bb", 1), Page { items: vec![&"c"], next: Some("c".to_owned()) });
        assert_eq!(page("d", 9), Page { items: vec![], next: None });
        let some = window("", 1, Some("*d")).page(all.iter(), |item| item);
        assert_eq!(some, Page { items: vec![&"d"], next: None });
    }

    #[test]
    fn budget_ends_only_after_deadline_and_minimum_scan() {
        let mut late = ScanBudget { deadline: Instant::now(), scanned: 0 };
        late.spend(ScanBudget::SCAN_MIN);
        assert!(!late.is_spent());
        late.spend(1);
        assert!(late.is_spent());
        let deadline = Instant::now() + Duration::from_secs(3600);
        let mut early = ScanBudget { deadline, scanned: 0 };
        early.spend(1_000_000);
        assert!(!early.is_spent());
    }
}
