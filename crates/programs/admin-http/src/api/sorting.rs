//! Filters, sorts and counts a list in one pass, and converts only the items of one page to JSON.
//!
//! A list becomes sortable by implementing [`Listed`] for the broker's summary of its items.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use admin_api::{SortQuery, SortedPage};
use broker::{Page as BrokerPage, Ranking};
use broker_api::MessageMeter;
use security::NameRegex;

use super::pagination::{PAGE_ARGUMENT_BYTES, Paginator};
use super::{ApiResult, HttpError};

/// The value of `sort` for the order in which a list is scanned.
const KEY: &str = "key";
/// Maximum number of items before a page in any other order, which are all held in memory.
const SKIPPED_MAX: usize = 50_000;
/// The number of objects that are scanned while the broker's lock is held.
const SCAN_BATCH: usize = 256;
/// The time after which other requests get the thread. One regular expression can take as long.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// An item of a list that can be sorted.
pub(super) trait Listed {
    /// Returns the text to which `match` and `regex` apply.
    fn name(&self) -> Cow<'_, str>;

    /// Returns a numeric field by its name in the API, or `None` if there is no such field.
    fn figure(&self, field: &str) -> Option<u64>;

    /// Returns the encoded size of its AMQP arguments.
    fn argument_bytes(&self) -> usize {
        0
    }
}

/// Returns a field such as `message_stats.publish.recent`.
pub(super) fn meter_figure(meter: &MessageMeter, field: &str) -> Option<u64> {
    let (event, part) = field.strip_prefix("message_stats.")?.split_once('.')?;
    let count = meter.read(driver::read_clocks().unix_ms).find(|(name, _)| *name == event);
    match part {
        "total" => Some(count.map_or(0, |(_, count)| count.total)),
        "recent" => Some(count.map_or(0, |(_, count)| count.recent)),
        _ => None,
    }
}

/// Builds one page of a sorted list. Equal items keep the order in which they are added.
pub(super) struct Sorter<'a, T> {
    paginator: &'a Paginator,
    regex: Option<NameRegex>,
    field: &'a str,
    is_descending: bool,
    /// The number of items before the page, and how many of them need no ranking.
    skipped: usize,
    unranked: usize,
    ranking: Ranking<(u64, usize), T>,
    total: usize,
    matched: usize,
    added: usize,
}

impl<'a, T: Listed> Sorter<'a, T> {
    /// Returns `None` if the request does not ask for an order.
    pub(super) fn of(paginator: &'a Paginator, query: &'a SortQuery) -> ApiResult<Option<Self>> {
        let Some(sort) = query.sort.as_deref() else {
            return match query.regex {
                Some(_) => Err(HttpError::invalid("regex requires sort; add sort=key")),
                None => Ok(None),
            };
        };
        let skipped = usize::try_from(paginator.number_after()?).unwrap_or(usize::MAX);
        let unranked = if sort == KEY { skipped } else { 0 };
        if skipped - unranked > SKIPPED_MAX {
            let text = format!("a sorted list ends after {SKIPPED_MAX} items");
            return Err(HttpError::invalid(text).hint("reverse the order, or add a filter"));
        }
        let regex = query.regex.as_deref().map(NameRegex::parse_small).transpose();
        Ok(Some(Self {
            paginator,
            regex: regex.map_err(|error| HttpError::invalid(error.to_string()))?,
            field: sort.strip_prefix('-').unwrap_or(sort),
            is_descending: sort.starts_with('-'),
            skipped,
            unranked,
            // One more item shows whether another page follows.
            ranking: Ranking::new(skipped - unranked + paginator.limit + 1),
            total: 0,
            matched: 0,
            added: 0,
        }))
    }

    /// Counts an item, and returns `true` if its name matches.
    pub(super) fn count(&mut self, item: &T) -> bool {
        let is_match = (!self.paginator.has_pattern() || self.paginator.matches(&item.name()))
            && self.regex.as_ref().is_none_or(|regex| regex.is_match(item.name().as_bytes()));
        self.total += 1;
        self.matched += usize::from(is_match);
        is_match
    }

    fn rank(&self, item: &T) -> ApiResult<(u64, usize)> {
        let field = self.field;
        let figure = if field == KEY { Some(self.added as u64) } else { item.figure(field) };
        let figure = figure.ok_or_else(|| {
            HttpError::invalid(format!("the list cannot be sorted by {field:?}"))
                .hint("use `key` or the name of a count of its items")
        })?;
        Ok((if self.is_descending { !figure } else { figure }, self.added))
    }

    /// Returns `false` if an item would come after the page.
    pub(super) fn admits(&self, item: &T) -> ApiResult<bool> {
        Ok(self.ranking.admits(&self.rank(item)?))
    }

    /// Adds an item that matches.
    pub(super) fn add(&mut self, item: T) -> ApiResult<()> {
        if self.added >= self.unranked {
            self.ranking.offer(self.rank(&item)?, item);
        }
        self.added += 1;
        Ok(())
    }

    /// Adds all items. `next_batch` receives the key to start after and the size of the batch.
    pub(super) async fn scan<K>(
        mut self,
        mut next_batch: impl FnMut(Option<K>, usize) -> BrokerPage<T, K>,
    ) -> ApiResult<Self> {
        let (mut after, mut since) = (None, Instant::now());
        loop {
            let BrokerPage { items, next } = next_batch(after, SCAN_BATCH);
            for item in items {
                if self.count(&item) {
                    self.add(item)?;
                }
                if self.regex.is_some() && since.elapsed() > TIME_SLICE {
                    tokio::task::yield_now().await;
                    since = Instant::now();
                }
            }
            if next.is_none() {
                return Ok(self);
            }
            after = next;
            tokio::task::yield_now().await;
        }
    }

    /// Returns the page, with its items converted by `view`.
    pub(super) fn finish<U>(self, view: impl Fn(&T) -> U) -> SortedPage<U> {
        let (mut items, mut bytes, mut next) = (Vec::new(), 0, None);
        for item in self.ranking.into_items().iter().skip(self.skipped - self.unranked) {
            if items.len() == self.paginator.limit || bytes >= PAGE_ARGUMENT_BYTES {
                next = Some((self.skipped + items.len()).to_string());
                break;
            }
            bytes += item.argument_bytes();
            items.push(view(item));
        }
        SortedPage { items, next, total: Some(self.total), matched: Some(self.matched) }
    }
}
