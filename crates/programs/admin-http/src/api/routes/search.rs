//! `/streams/{name}/search`: finds records in all partitions of a stream (ADR 136).
//!
//! The server keeps nothing between the steps of a search. The cursor lists the offsets that are left,
//! and the partitions take turns:
//!
//! ```text
//! cursor = entry *("," entry)     entry = partition [":" next offset ":" end offset]
//! ```

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_api::{LIMIT, SEARCH_LIMIT_MAX, Search, SearchMatch, SearchProgress, SearchResults};
use broker_api::{Message, RecordFilter, RequestError, SearchPage, SearchRequest};
use bytes::Bytes;
use node::os::user_semaphore::UserSemaphore;
use security::{Action, Denial, ResourceKind};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::prelude::*;
use super::records::with_decoded;
use super::streams::{find, named, partition_error};
use crate::api::encoding::{Spelling, filter, from_content, from_headers, record_in};
use crate::api::search_expression::{Evaluator, Verdicts};
use crate::blocking::spawn_blocking;

/// The time, and the memory of the matches in bytes, at which a step ends.
pub(super) const STEP_TIME: Duration = Duration::from_millis(400);
const MATCH_BYTES_MAX: usize = 256 << 10;
/// The number and the memory in bytes of the records that one sandbox process gets.
const CANDIDATES_MAX: usize = 4_096;
const CANDIDATE_BYTES_MAX: usize = 1_536 << 10;
/// Maximum number of headers in the conditions, and size of all conditions in bytes.
const HEADERS_MAX: usize = 16;
const CONDITION_BYTES_MAX: usize = 64 << 10;

/// Limits the steps that run on this node, and those of each user.
static STEPS: Semaphore = Semaphore::const_new(2);
static USERS: UserSemaphore = UserSemaphore::new(1);

define_routes!(search);

/// The right to scan logs. A blocking thread keeps a clone, because it outlives a canceled request.
pub(super) struct ScanPermit {
    _user: Option<OwnedSemaphorePermit>,
    _node: Option<SemaphorePermit<'static>>,
}

impl ScanPermit {
    /// Waits for the caller's turn.
    pub(super) async fn acquire(cx: &ApiContext) -> Arc<Self> {
        let caller = cx.with_handle(|handle, conn| handle.caller(conn));
        let user = format!("{}/{}", caller.tenant.api_name(), caller.identity.user);
        Arc::new(Self { _user: USERS.acquire(&user).await, _node: STEPS.acquire().await.ok() })
    }
}

/// Converts the error of a read, and records a denial in the audit log.
pub(super) fn read_error(
    cx: &ApiContext,
    name: &str,
    partition: u32,
    error: RequestError,
) -> HttpError {
    if error != RequestError::PermissionDenied {
        return partition_error(cx, name, partition, error.into());
    }
    let hint = "this requires the permission to consume the stream, or the selected subjects";
    cx.explain(denied(cx, ResourceKind::Stream, name).hint(hint))
}

/// Records in the audit log that the caller cannot consume a resource, and returns the error.
pub(super) fn denied(cx: &ApiContext, kind: ResourceKind, name: &str) -> HttpError {
    let caller = cx.with_handle(|handle, conn| handle.caller(conn));
    let denial = Denial::lacks(Action::Consume, kind, name);
    cx.broker().audit_denial(&caller, denial, driver::read_clocks().unix_ms);
    HttpError::from(RequestError::PermissionDenied).for_resource(kind.as_str(), name)
}

/// The offsets of a partition that are left. They are `None` before its first turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Remainder {
    partition: u32,
    offsets: Option<(u64, u64)>,
}

impl Remainder {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, ':');
        let partition = parts.next()?.parse().ok()?;
        let offsets = match parts.next() {
            Some(next) => Some((next.parse().ok()?, parts.next()?.parse().ok()?)),
            None => None,
        };
        Some(Self { partition, offsets })
    }
}

impl fmt::Display for Remainder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.partition)?;
        self.offsets.map_or(Ok(()), |(next, end)| write!(f, ":{next}:{end}"))
    }
}

/// Returns the offsets that a request has to search in a stream with this many partitions.
fn remainders(request: &Search, partitions: usize) -> ApiResult<VecDeque<Remainder>> {
    let whole = |partition| Remainder { partition, offsets: None };
    match (&request.after, request.partition) {
        (Some(cursor), _) => {
            let parsed: Option<_> = cursor.splitn(partitions, ',').map(Remainder::parse).collect();
            let text = "after must be the `next` value of the previous step";
            parsed.ok_or_else(|| HttpError::invalid(text))
        }
        (None, Some(partition)) => Ok([whole(partition)].into()),
        (None, None) => Ok((0..).take(partitions).map(whole).collect()),
    }
}

/// Validates and converts the conditions that the broker checks, which exclude the expression.
fn conditions(request: &Search) -> ApiResult<RecordFilter> {
    if request.from_ms.zip(request.to_ms).is_some_and(|(from, to)| from > to) {
        return Err(HttpError::invalid("from_ms must not be after to_ms"));
    }

    let conditions = RecordFilter {
        subject: request.subject.as_deref().map(filter).transpose()?,
        key: request.key.clone().map(from_content).transpose()?,
        id: request.id.clone().map(Bytes::from),
        headers: from_headers(request.headers.clone())?,
        text: request.text.clone().filter(|text| !text.is_empty()).map(Bytes::from),
        from_ms: request.from_ms,
        to_ms: request.to_ms,
    };

    let RecordFilter { key, id, text, headers, .. } = &conditions;
    let values = [key, id, text].into_iter().chain(headers.iter().map(|header| &header.value));
    let value_bytes: usize = values.flatten().map(Bytes::len).sum();
    let name_bytes: usize = headers.iter().map(|header| header.name.len()).sum();
    if headers.len() > HEADERS_MAX || value_bytes + name_bytes > CONDITION_BYTES_MAX {
        return Err(HttpError::invalid(format!(
            "a search can have at most {HEADERS_MAX} headers and {CONDITION_BYTES_MAX} bytes of \
             conditions"
        )));
    }
    Ok(conditions)
}

/// A message that meets all conditions of a search.
pub(super) struct MatchedMessage {
    partition: u32,
    /// The offset in the partition, or the position in the queue.
    pub(super) offset: u64,
    pub(super) message: Arc<Message>,
}

/// One step of a search.
pub(super) struct Step<'a> {
    pub(super) cx: &'a ApiContext,
    /// The name of the stream or queue.
    pub(super) name: &'a str,
    filter: RecordFilter,
    evaluator: Option<Evaluator<'a>>,
    limit: usize,
    permit: Arc<ScanPermit>,
    pub(super) matches: Vec<MatchedMessage>,
    match_bytes: usize,
    pub(super) progress: SearchProgress,
}

impl<'a> Step<'a> {
    /// Checks the request, and waits for a permit to scan, which the returned step keeps.
    pub(super) async fn begin(
        cx: &'a ApiContext,
        name: &'a str,
        request: &'a Search,
    ) -> ApiResult<Self> {
        let limit = up_to("limit", request.limit.unwrap_or(LIMIT), SEARCH_LIMIT_MAX)?;
        let filter = conditions(request)?;

        let permit = ScanPermit::acquire(cx).await;
        let evaluator = match &request.expression {
            Some(expression) => Some(Evaluator::new(cx, name, expression).await),
            None => None,
        };
        // The first step reports an invalid expression even if it finds no record to evaluate.
        if let (Some(evaluator), None) = (&evaluator, &request.after) {
            evaluator.evaluate(Vec::new()).await?;
        }

        Ok(Self {
            cx,
            name,
            filter,
            evaluator,
            limit: limit as usize,
            permit,
            matches: Vec::new(),
            match_bytes: 0,
            progress: SearchProgress::default(),
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.matches.len() >= self.limit || self.match_bytes >= MATCH_BYTES_MAX
    }

    /// Returns the request for the next scan.
    pub(super) fn request(&self, offsets: Option<(u64, u64)>) -> SearchRequest {
        let (limit, max_bytes) = match self.evaluator {
            Some(_) => (CANDIDATES_MAX, CANDIDATE_BYTES_MAX),
            None => (self.limit - self.matches.len(), MATCH_BYTES_MAX),
        };
        SearchRequest { filter: self.filter.clone(), offsets, limit, max_bytes }
    }

    /// Runs a scan on a blocking thread.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        scan: impl FnOnce() -> T + Send + 'static,
    ) -> ApiResult<T> {
        let permit = self.permit.clone();
        let broker = self.cx.broker().clone();
        let done = spawn_blocking(move || {
            let _permit = permit;
            broker.charge_reads(scan)
        });
        done.await.map_err(|_| HttpError::internal())
    }

    /// Scans the next part of a partition, on the shard that stores it.
    pub(super) async fn scan(
        &self,
        partition: u32,
        offsets: Option<(u64, u64)>,
    ) -> ApiResult<SearchPage> {
        let cx = self.cx;
        let subject = self.filter.subject.as_ref();
        let failed = |error| read_error(cx, self.name, partition, error);
        let reader = cx.with_handle(|handle, conn| {
            handle.search_reader(conn, &named(self.name), partition, subject)
        });
        let reader = reader.ok_or_else(|| failed(RequestError::NotFound))?;
        let request = self.request(offsets);
        self.run(move || reader.search(request)).await?.map_err(failed)
    }

    /// Adds the records of a scan that also satisfy the expression, until the page is full. Returns
    /// the start and the end of the partition's unsearched offsets, or `None` if it is finished.
    pub(super) async fn add(
        &mut self,
        partition: u32,
        page: SearchPage,
    ) -> ApiResult<Option<(u64, u64)>> {
        let SearchPage { matches: candidates, mut next, end, mut scanned, withheld } = page;
        let count = candidates.len();
        let verdicts = match &self.evaluator {
            Some(evaluator) if count > 0 => {
                evaluator
                    .evaluate(candidates.iter().map(|(_, message)| message.clone()).collect())
                    .await?
            }
            _ => Verdicts { matches: vec![Some(true); count], error: None },
        };

        let Verdicts { matches: verdicts, mut error } = verdicts;
        for (index, ((offset, message), verdict)) in
            candidates.into_iter().zip(verdicts).enumerate()
        {
            if self.is_full() {
                // The next step scans the remaining candidates again.
                next = offset;
                scanned = scanned.saturating_sub((count - index) as u64);
                break;
            }
            match verdict {
                Some(true) => {
                    self.match_bytes += message.memory();
                    self.matches.push(MatchedMessage { partition, offset, message });
                }
                Some(false) => {}
                // The expression has failed for this record.
                None => {
                    self.progress.expression_failures += 1;
                    if self.progress.expression_error.is_none() {
                        self.progress.expression_error = error.take();
                    }
                }
            }
        }

        self.progress.scanned += scanned;
        self.progress.withheld += withheld;
        self.cx.status().state.searched_records.add(scanned);
        Ok((next < end).then_some((next, end)))
    }
}

/// Authorizes a search in a stream, and returns the number of offsets in each partition.
pub(super) fn authorize(cx: &ApiContext, name: &str, request: &Search) -> ApiResult<Vec<u64>> {
    let subject = request.subject.as_deref().map(filter).transpose()?;
    cx.with_handle(|handle, conn| handle.search_sizes(conn, &named(name), subject.as_ref()))
        .map_err(|error| read_error(cx, name, 0, error))
}

/// Executes one step of a search in a stream or view, which reads for less than half a second. Repeat
/// the request with `after` until `next` is `null`, also if a step finds nothing. The search reads the
/// committed records from the oldest on, up to the end that each partition has when it is first read.
#[route(post, "/streams/{name}/search", AnsweredBy::Home, body = SearchResults)]
async fn search(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(request): Body<Search>,
) -> ApiResult<Response> {
    let sizes = authorize(&cx, &name, &request)?;
    let mut unsearched = remainders(&request, sizes.len())?;

    let mut step = Step::begin(&cx, &name, &request).await?;
    let began = Instant::now();
    while let Some(Remainder { partition, offsets }) = unsearched.pop_front() {
        let page = step.scan(partition, offsets).await?;
        let offsets = step.add(partition, page).await?;
        if offsets.is_some() {
            unsearched.push_back(Remainder { partition, offsets });
        }
        if step.is_full() || began.elapsed() >= STEP_TIME {
            break;
        }
    }

    let Step { matches, mut progress, evaluator, permit: _permit, .. } = step;
    // Release the evaluator's place in the sandbox, because `with_decoded` needs it.
    drop(evaluator);

    let size = |remainder: &Remainder| match remainder.offsets {
        Some((next, end)) => end.saturating_sub(next),
        None => sizes.get(remainder.partition as usize).copied().unwrap_or(0),
    };
    progress.remaining = unsearched.iter().map(size).fold(0, u64::saturating_add);
    let entries = Vec::from_iter(unsearched.iter().map(Remainder::to_string));
    progress.next = (!entries.is_empty()).then(|| entries.join(","));

    let spelling = find(&cx, &name).as_ref().map_or(Spelling::Slashed, Spelling::of_stream);
    let convert = |MatchedMessage { offset, message, .. }: &MatchedMessage| {
        (record_in(spelling, *offset, message), message.record.value.clone())
    };
    let (records, payloads) = matches.iter().map(convert).unzip();
    let records = with_decoded(&cx, &name, records, payloads).await;
    let partitions = matches.into_iter().map(|matched| matched.partition);
    let items = partitions
        .zip(records)
        .map(|(partition, record)| SearchMatch { partition, record })
        .collect();
    cx.page_permit().await.respond(&SearchResults { items, progress })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_round_trips_and_has_at_most_one_entry_per_partition() {
        let parse = |cursor: &str| {
            remainders(&Search { after: Some(cursor.to_owned()), ..Search::default() }, 2).ok()
        };
        let left = parse("1,0:7:90").unwrap();
        assert_eq!(Vec::from_iter(left.iter().map(Remainder::to_string)), ["1", "0:7:90"]);
        for invalid in ["", "0,1,0", "0:1", "0:1:2:3", "a"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
