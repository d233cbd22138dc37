//! Serves the lists of queues, exchanges and bindings without holding all their items as JSON values.
//! The admin API filters, sorts and counts them.

use std::ops::Range;

use admin_api::SortedPage;
use security::NameRegex;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::admin::{Admin, check_count, encode, parse};
use crate::backend::{ApiError, ApiResult, Response};
use crate::listing::{Query, select_columns};
use crate::monitoring::node_name;
use crate::topology::{self, exchange_view, implicit_view, queue_view, stored_view};

/// The number of items in one call to the admin API.
const STEP: usize = 1_000;

/// A part of the list of one virtual host.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Queues,
    DefaultExchange,
    Exchanges,
    DefaultBindings,
    Bindings,
}

impl Part {
    fn path(self) -> &'static str {
        match self {
            Self::Queues | Self::DefaultBindings => "queues",
            Self::DefaultExchange | Self::Exchanges => "exchanges",
            Self::Bindings => "bindings",
        }
    }

    /// Converts a page of the admin API.
    fn views(self, admin: Admin<'_>, vhost: &str, body: &[u8]) -> ApiResult<SortedPage<Value>> {
        fn convert<T: DeserializeOwned>(
            body: &[u8],
            view: &dyn Fn(&T) -> Value,
        ) -> ApiResult<SortedPage<Value>> {
            let SortedPage::<T> { items, next, total, matched } = parse(body)?;
            Ok(SortedPage { items: items.iter().map(view).collect(), next, total, matched })
        }
        let node = node_name(&admin.0.state().node.name);
        match self {
            Self::Queues => convert(body, &|queue| queue_view(queue, vhost, &node)),
            Self::DefaultExchange | Self::Exchanges => {
                convert(body, &|it| exchange_view(it, vhost))
            }
            Self::DefaultBindings => convert(body, &|queue| implicit_view(queue, vhost)),
            Self::Bindings => convert(body, &|binding| stored_view(binding, vhost)),
        }
    }
}

/// Returns the admin API's name for a field of a queue.
fn queue_field(path: &str) -> Option<String> {
    let field = match path {
        "messages" | "consumers" => path,
        "messages_ready" => "ready",
        "messages_unacknowledged" => "unacked",
        "message_bytes_ready" => "ready_bytes",
        "memory" => "memory_bytes",
        _ if !path.starts_with("message_stats.") || path.contains("deliver_get") => return None,
        _ => return path.strip_suffix("_details.rate").map(|event| format!("{event}.recent")),
    };
    Some(field.to_owned())
}

/// Returns `None` for other lists, and for an order or a filter that the admin API does not have.
pub(crate) async fn get(
    admin: Admin<'_>,
    path: &[&str],
    query: Query<'_>,
) -> ApiResult<Option<Response>> {
    let parts: &[Part] = match path {
        ["queues"] | ["queues", _] => &[Part::Queues],
        ["exchanges"] | ["exchanges", _] => &[Part::DefaultExchange, Part::Exchanges],
        ["bindings"] | ["bindings", _] if query.get("name").is_none() => {
            &[Part::DefaultBindings, Part::Bindings]
        }
        _ => return Ok(None),
    };
    let (window, is_reversed) = (query.window()?, query.is_set("sort_reverse"));
    let field = match (query.get("sort").as_deref(), path[0], &window) {
        (None, ..) if !is_reversed => Some("key".to_owned()),
        (Some("name"), "queues" | "exchanges", Some(_)) => Some("key".to_owned()),
        (Some(field), "queues", Some(_)) => queue_field(field),
        _ => None,
    };
    let Some(field) = field else { return Ok(None) };
    let only = path.get(1).copied().filter(|_| path != ["queues", "detailed"]);
    let mut sources = Vec::new();
    for vhost in admin.vhosts(only).await? {
        sources.extend(parts.iter().map(|part| (vhost.clone(), *part)));
    }
    let sort = if is_reversed { format!("-{field}") } else { field };
    Ok(Some(match window {
        Some(window) => page(admin, &sources, query, &sort, window).await?.into(),
        None => whole(admin, &sources, query).await?,
    }))
}

async fn whole(
    admin: Admin<'_>,
    sources: &[(String, Part)],
    query: Query<'_>,
) -> ApiResult<Response> {
    let (columns, mut json) = (query.columns()?, "[".to_owned());
    let mut push = |item| {
        json.extend((json.len() > 1).then_some(','));
        json += &select_columns(item, columns.as_deref()).to_string();
    };
    for (vhost, part) in sources {
        if *part == Part::DefaultExchange {
            push(topology::exchange(admin, vhost, "").await?);
            continue;
        }
        let mut next = Some(String::new());
        while let Some(after) = next {
            let path = format!("{}?limit={STEP}&after={}", part.path(), encode(&after));
            let page = part.views(admin, vhost, &admin.0.read_page(vhost, path).await?)?;
            page.items.into_iter().for_each(&mut push);
            next = page.next;
        }
    }
    Ok(Response { status: 200, body: Some(json + "]"), location: None })
}

async fn page(
    admin: Admin<'_>,
    sources: &[(String, Part)],
    query: Query<'_>,
    sort: &str,
    window: Range<usize>,
) -> ApiResult<Value> {
    // Without an order, the sources follow each other. With one, each can have items of any page.
    let must_merge = sources.len() > 1 && query.get("sort").is_some();
    let (mut items, mut total, mut matched) = (Vec::new(), 0, 0);
    for (vhost, part) in sources {
        let wanted = match must_merge {
            true => 0..window.end,
            false => window.start.saturating_sub(matched)..window.end.saturating_sub(matched),
        };
        let found = read(admin, vhost, *part, query, sort, wanted).await?;
        total += found.total.unwrap_or(0);
        matched += found.matched.unwrap_or(0);
        items.extend(found.items);
        if must_merge {
            query.sort(&mut items);
            items.truncate(window.end);
        }
    }
    let skipped = if must_merge { window.start } else { 0 };
    query.page(&window, items.into_iter().skip(skipped), total, matched)
}

/// Reads the matching items of a part at the wanted positions, and the lengths of the part.
async fn read(
    admin: Admin<'_>,
    vhost: &str,
    part: Part,
    query: Query<'_>,
    sort: &str,
    wanted: Range<usize>,
) -> ApiResult<SortedPage<Value>> {
    let (mut items, regex) = (Vec::new(), query.name_regex());
    if part == Part::DefaultExchange {
        let regex = regex.as_deref().map(NameRegex::parse_small).transpose();
        let is_match = regex.map_err(ApiError::invalid)?.is_none_or(|regex| regex.is_match(b""));
        if is_match && wanted.contains(&0) {
            items.push(topology::exchange(admin, vhost, "").await?);
        }
        return Ok(SortedPage {
            items,
            next: None,
            total: Some(1),
            matched: Some(is_match.into()),
        });
    }
    let filter = regex.map(|regex| format!("&regex={}", encode(&regex))).unwrap_or_default();
    let list = format!("{}?sort={}{filter}", part.path(), encode(sort));
    loop {
        let (after, missing) = (wanted.start + items.len(), wanted.len() - items.len());
        let path = format!("{list}&after={after}&limit={}", missing.clamp(1, STEP));
        let page = part.views(admin, vhost, &admin.0.call("GET", vhost, path, None).await?)?;
        items.extend(page.items.into_iter().take(missing));
        check_count(items.len())?;
        if page.next.is_none() || items.len() == wanted.len() {
            return Ok(SortedPage { items, ..page });
        }
    }
}
