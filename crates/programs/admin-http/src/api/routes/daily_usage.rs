//! `/usage/daily`: the usage of each tenant per day, added up over all shards.

use std::time::{Duration, UNIX_EPOCH};

use admin_api::{DailyUsage, DayRange};
use broker::Tenants;
use node::cluster::messages::{AdminRequest, UsageRange};

use super::prelude::*;
use super::usage::ask_data_shards;
use crate::blocking::spawn_blocking;

const DAY_SECONDS: u64 = 86_400;

/// Maximum number of rows per page, so that the answer of a shard fits in one message.
const PAGE_ROWS_MAX: usize = 1_000;

define_routes!(list);

fn parse_day(text: &str) -> ApiResult<u32> {
    let time = humantime::parse_rfc3339(&format!("{text}T00:00:00Z")).ok();
    let since = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let day = since.and_then(|since| u32::try_from(since.as_secs() / DAY_SECONDS).ok());
    day.ok_or_else(|| HttpError::invalid(format!("invalid day {text:?}; write it like 2026-03-31")))
}

/// Returns the rows of the one shard that `tenants` belongs to. Takes a new sample of the usage
/// first, so that the current day is up to date. It can block.
pub(crate) fn daily_usage_of(tenants: &Tenants, range: &UsageRange) -> Vec<DailyUsage> {
    let includes = |day, tenant: &str, id: u32| {
        // The default tenant has the id 0, and sees the usage of all tenants.
        day <= range.last_day
            && (range.tenant == 0 || range.tenant == id)
            && range
                .pattern
                .as_ref()
                .is_none_or(|pattern| broker::matches_glob(pattern.as_bytes(), tenant.as_bytes()))
    };
    let view = |((day, tenant), row): ((u32, String), broker::DailyUsage)| {
        let start = UNIX_EPOCH + Duration::from_secs(u64::from(day) * DAY_SECONDS);
        let day = humantime::format_rfc3339(start).to_string().replace("T00:00:00Z", "");
        let [messages_in, bytes_in, messages_out, bytes_out] = row.traffic;
        let [
            connection_hours,
            local_byte_hours,
            object_byte_hours,
            local_compressed_byte_hours,
            object_compressed_byte_hours,
        ] = row.hours;
        DailyUsage {
            day,
            tenant,
            messages_in,
            bytes_in,
            messages_out,
            bytes_out,
            connection_hours,
            local_byte_hours,
            object_byte_hours,
            local_compressed_byte_hours,
            object_compressed_byte_hours,
        }
    };

    tenants.sample_usage(driver::read_clocks());
    let (first_day, first_tenant) = &range.from;
    let rows = tenants.daily_usage((*first_day, first_tenant), &includes, range.limit);
    rows.into_iter().map(view).collect()
}

/// Lists the usage of each tenant per day, ordered by day and name. It includes deleted tenants and the
/// current day. With a `Tenant` header, only that tenant is listed.
#[route(get, "/usage/daily", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery<DayRange>) -> ApiResult<Json<Page<DailyUsage>>> {
    let tenants = cx.require_describe("usage")?.tenants.clone();
    let pattern = request.page.query.pattern.clone();
    let mut paginator = Paginator::of(request.page)?;
    paginator.limit = paginator.limit.min(PAGE_ROWS_MAX);

    let mut from = (request.filter.from.as_deref().map_or(Ok(0), parse_day)?, String::new());
    if let Some((day, tenant)) = paginator.after.split_once('/') {
        // The suffix makes the range start just after the last row of the previous page.
        from = from.max((parse_day(day)?, format!("{tenant}\x01")));
    }
    let last_day = request.filter.to.as_deref().map_or(Ok(u32::MAX), parse_day)?;
    let tenant = cx.broker().tenant_id();
    let range = UsageRange { from, last_day, tenant, pattern, limit: paginator.limit + 1 };

    let mut rows: Vec<DailyUsage> =
        ask_data_shards(cx.status(), &AdminRequest::DailyUsage(range.clone())).await?;
    let local_rows = spawn_blocking(move || daily_usage_of(&tenants, &range)).await?;
    rows.extend(local_rows);

    let position = |row: &DailyUsage| format!("{}/{}", row.day, row.tenant);
    rows.sort_by_cached_key(position);
    let sums = rows.chunk_by(|one, other| position(one) == position(other)).map(sum);
    Ok(Json(paginator.first(sums, position)))
}

/// Adds up what the shards have recorded for one tenant and day.
fn sum(parts: &[DailyUsage]) -> DailyUsage {
    let count = |field: fn(&DailyUsage) -> u64| parts.iter().map(field).sum();
    let hours =
        |field: fn(&DailyUsage) -> f64| (parts.iter().map(field).sum::<f64>() * 1e4).round() / 1e4;
    DailyUsage {
        messages_in: count(|row| row.messages_in),
        bytes_in: count(|row| row.bytes_in),
        messages_out: count(|row| row.messages_out),
        bytes_out: count(|row| row.bytes_out),
        connection_hours: hours(|row| row.connection_hours),
        local_byte_hours: hours(|row| row.local_byte_hours),
        object_byte_hours: hours(|row| row.object_byte_hours),
        local_compressed_byte_hours: hours(|row| row.local_compressed_byte_hours),
        object_compressed_byte_hours: hours(|row| row.object_compressed_byte_hours),
        ..parts[0].clone()
    }
}
