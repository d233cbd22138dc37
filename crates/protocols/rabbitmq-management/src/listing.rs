//! The query parameters of lists: filtering, sorting, pagination and the choice of columns.

use std::cmp::Ordering;
use std::ops::Range;
use std::task::Poll;

use security::NameRegex;
use serde_json::{Map, Value, json};

use crate::admin::{decode, text};
use crate::backend::{ApiError, ApiResult};

const PAGE_SIZE_MAX: usize = 500;
/// Maximum length of `columns` in bytes, which is applied to every item.
const COLUMNS_MAX: usize = 2_048;

/// A query string. Unknown parameters are ignored, as in RabbitMQ.
#[derive(Clone, Copy)]
pub(crate) struct Query<'a>(pub(crate) &'a str);

impl Query<'_> {
    pub(crate) fn get(self, name: &str) -> Option<String> {
        let value = self.0.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        value.filter(|value| !value.is_empty()).map(|value| decode(&value.replace('+', " ")))
    }

    pub(crate) fn is_set(self, name: &str) -> bool {
        self.get(name).is_some_and(|value| value == "true")
    }

    fn number(self, name: &str, max: usize) -> ApiResult<Option<usize>> {
        let parse = |text: String| {
            let number = text.parse().ok().filter(|number| (1..=max).contains(number));
            number.ok_or_else(|| ApiError::invalid(format!("{name} must be between 1 and {max}")))
        };
        self.get(name).map(parse).transpose()
    }

    pub(crate) fn columns(self) -> ApiResult<Option<String>> {
        let columns = self.get("columns");
        if columns.as_ref().is_some_and(|columns| columns.len() > COLUMNS_MAX) {
            return Err(ApiError::invalid(format!("columns is longer than {COLUMNS_MAX} bytes")));
        }
        Ok(columns)
    }

    /// Returns the positions of the items of the requested page, or `None` for the whole list.
    pub(crate) fn window(self) -> ApiResult<Option<Range<usize>>> {
        let Some(page) = self.number("page", u32::MAX as usize / PAGE_SIZE_MAX)? else {
            return Ok(None);
        };
        let size = self.number("page_size", PAGE_SIZE_MAX)?.unwrap_or(100);
        Ok(Some((page - 1) * size..page * size))
    }

    /// Returns the filter on the names of a page as a regular expression.
    pub(crate) fn name_regex(self) -> Option<String> {
        let mut regex = "(?i)".to_owned();
        let is_literal = !self.is_set("use_regex");
        for character in self.get("name")?.chars() {
            if is_literal && r"\.+*?()|[]{}^$".contains(character) {
                regex.push('\\');
            }
            regex.push(character);
        }
        Some(regex)
    }

    /// Sorts items. Equal ones keep their order in both directions, as in the admin API.
    pub(crate) fn sort(self, items: &mut [Value]) {
        let is_reversed = self.is_set("sort_reverse");
        if let Some(path) = self.get("sort") {
            let pointer = format!("/{}", path.replace('.', "/"));
            items.sort_by(|one, other| {
                let order = compare(one.pointer(&pointer), other.pointer(&pointer));
                if is_reversed { order.reverse() } else { order }
            });
        } else if is_reversed {
            items.reverse();
        }
    }

    /// Builds the response for a window, from the items at its start and the lengths of the list.
    pub(crate) fn page(
        self,
        window: &Range<usize>,
        items: impl Iterator<Item = Value>,
        total: usize,
        filtered: usize,
    ) -> ApiResult<Value> {
        // An empty list still has a first page.
        if window.start >= filtered.max(1) {
            return Err(ApiError::invalid("page_out_of_range"));
        }

        let columns = self.columns()?;
        let size = window.len();
        let items: Vec<_> =
            items.take(size).map(|item| select_columns(item, columns.as_deref())).collect();
        Ok(json!({
            "total_count": total, "filtered_count": filtered, "item_count": items.len(),
            "page": window.end / size, "page_size": size, "page_count": filtered.div_ceil(size),
            "items": items,
        }))
    }

    /// Applies the parameters to a whole list, or `columns` to a single object. The name filter
    /// applies only if the request asks for a page.
    pub(crate) async fn apply(self, body: Value) -> ApiResult<Value> {
        let columns = self.columns()?;
        let select = |item| select_columns(item, columns.as_deref());
        let Value::Array(mut items) = body else { return Ok(select(body)) };

        self.sort(&mut items);
        let Some(window) = self.window()? else {
            return Ok(items.into_iter().map(select).collect());
        };

        let total = items.len();
        if let Some(regex) = self.name_regex() {
            let regex = NameRegex::parse_small(&regex).map_err(ApiError::invalid)?;
            for item in std::mem::take(&mut items) {
                if regex.is_match(text(&item, "name").as_bytes()) {
                    items.push(item);
                }
                // Yield after each item, because a match can take a millisecond and other requests
                // share this thread.
                yield_now().await;
            }
        }

        let filtered = items.len();
        self.page(&window, items.into_iter().skip(window.start), total, filtered)
    }
}

/// Lets the other tasks of the thread run.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn compare(one: Option<&Value>, other: Option<&Value>) -> Ordering {
    let one = one.unwrap_or(&Value::Null);
    let other = other.unwrap_or(&Value::Null);
    let number = |value: &Value| value.as_f64().unwrap_or(0.0);
    let rest = (one.as_bool(), one.as_str()).cmp(&(other.as_bool(), other.as_str()));
    number(one).total_cmp(&number(other)).then(rest)
}

/// Keeps the fields with these comma-separated paths, such as `name,arguments.x-expires`.
pub(crate) fn select_columns(item: Value, columns: Option<&str>) -> Value {
    let Some(columns) = columns else { return item };
    let mut selected = Value::Object(Map::new());
    for path in columns.split(',') {
        if let Some(value) = path.split('.').try_fold(&item, |parent, field| parent.get(field)) {
            // Indexing creates the missing objects on the path.
            let slot = path.split('.').fold(&mut selected, |parent, field| &mut parent[field]);
            *slot = value.clone();
        }
    }
    selected
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    fn apply(query: Query<'_>, body: Value) -> ApiResult<Value> {
        let mut future = std::pin::pin!(query.apply(body));
        loop {
            if let Poll::Ready(result) =
                future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                return result;
            }
        }
    }

    #[test]
    fn list_is_filtered_sorted_and_paginated() {
        let item = |name: &str, size: u64| json!({ "name": name, "a": { "size": size, "b": 0 } });
        let items = json!([item("q1", 9), item("other", 1), item("Q2", 10), item("q3", 2)]);
        let query = Query("page=2&page_size=2&name=%5Eq&use_regex=true&sort=a.size&columns=a.size");
        let page = apply(query, items.clone()).expect("a page");
        assert_eq!(page["items"], json!([{ "a": { "size": 10 } }]));
        assert_eq!((&page["total_count"], &page["filtered_count"]), (&json!(4), &json!(3)));
        assert!(apply(Query("page=2"), items).is_err());
    }
}
