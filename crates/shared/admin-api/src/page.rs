//! Cursor-based pagination. Lists are ordered by key, so concurrent changes do not shift the pages.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Default number of items per page.
pub const LIMIT: u32 = 100;
/// Maximum number of items per page.
pub const LIMIT_MAX: u32 = 10_000;

/// Pagination parameters. Each list also has its own filters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct PageQuery {
    /// Return only items after this key. Pass `next` of the previous page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// Maximum number of items (default 100).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 10_000)]
    pub limit: Option<u32>,
    /// Return only items whose name matches this glob: `*` matches any characters, and `\` escapes
    /// the next character.
    #[serde(rename = "match", default, skip_serializing_if = "Option::is_none")]
    pub pattern: Option<String>,
}

/// One page of a list. With a selective filter, a page can have fewer items than `limit` even
/// though more follow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Page<T> {
    /// The items, ordered by key.
    pub items: Vec<T>,
    /// The `after` value for the next page; `null` on the last page.
    pub next: Option<String>,
}

impl<T> Page<T> {
    /// Converts the items and keeps the cursor.
    pub fn map<U>(self, into: impl FnMut(T) -> U) -> Page<U> {
        Page { items: self.items.into_iter().map(into).collect(), next: self.next }
    }
}

/// The parameters of the lists that can be sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SortQuery {
    /// Sort by a numeric field, or by `key` for the usual order. A leading `-` reverses the order.
    /// `after` is then the number of items to skip.
    pub sort: Option<String>,
    /// Return only items whose name matches this regular expression. It requires `sort`.
    pub regex: Option<String>,
}

/// One page of a list that can be sorted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SortedPage<T> {
    /// The items.
    pub items: Vec<T>,
    /// The `after` value for the next page; `null` on the last page.
    pub next: Option<String>,
    /// With `sort`, the number of items in the list before `match`, `regex` and `min_lag` apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<usize>,
    /// With `sort`, the number of those whose name matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matched: Option<usize>,
}

impl<T> SortedPage<T> {
    /// Converts the items and keeps the rest.
    pub fn map<U>(self, into: impl FnMut(T) -> U) -> SortedPage<U> {
        let Self { items, next, total, matched } = self;
        SortedPage { items: items.into_iter().map(into).collect(), next, total, matched }
    }
}
