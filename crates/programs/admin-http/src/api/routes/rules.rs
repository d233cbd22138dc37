//! What `/pipelines` and `/connectors` have in common (ADR 145).
//!
//! A rule is a pipeline or a connector.

use std::sync::Arc;

use admin_api::{PipelineSample, StreamTaskStatus};
use broker_api::{Message, StreamStatus};
use config::{RuleText, spelling};
use model::filter::Filter;
use model::record::{Header, Record, Sender};
use model::system_subjects::ALARMS;
use node::registry::rules::{Compiled, Rule, RuleError, RuleKey, RuleKind, Rules};
use security::{Action, Denial, Origin, ResourceKind};
use service::task::has_database_error;
use service::task::{
    Destination, Input, InputRecord, Start, TaskError, authorize_input, check_merged_partitions,
    find_originals, find_streams, recent_messages, start_replay,
};
use service::{Caller, LocalClient};

use super::prelude::*;
use super::search::ScanPermit;

/// Maximum number of records in a test.
const SAMPLES_MAX: usize = 1_000;
/// The size of the recent messages of a test beyond which older ones are left out, in bytes.
const RECENT_BYTES_MAX: usize = 512 << 10;
/// The error of a database sink for a caller who cannot consume its records.
const WITHHELD_ERROR: &str = "the error can quote records; ask as a user who can consume them, with \
                              the tenant of the connector selected, or read the server's log";

pub(super) fn rules(cx: &ApiContext) -> ApiResult<Arc<Rules>> {
    Ok(cx.services()?.running.rules.clone())
}

/// Returns the identity of a rule in the tenant of the request.
pub(super) fn key(cx: &ApiContext, kind: RuleKind, name: &str) -> RuleKey {
    RuleKey { kind, name: name.to_owned(), tenant: cx.broker().tenant().clone() }
}

/// Returns the rules that a request covers, ordered by name. Without a `Tenant` header, these include
/// the rules that the configuration file defines for other tenants.
async fn visible(cx: &ApiContext, kind: RuleKind) -> ApiResult<Vec<Arc<Rule>>> {
    let mut all = rules(cx)?.all().await;
    all.retain(|rule| {
        let is_own = rule.key.tenant == *cx.broker().tenant();
        let is_of_file = rule.text().is_none() && cx.includes_tenant(rule.key.tenant.api_name());
        rule.key.kind == kind && (is_own || is_of_file)
    });
    Ok(all)
}

pub(super) async fn find(cx: &ApiContext, kind: RuleKind, name: &str) -> ApiResult<Arc<Rule>> {
    let found = visible(cx, kind).await?.into_iter().find(|rule| rule.key.name == name);
    found.ok_or_else(|| HttpError::not_found(kind.noun(), name))
}

/// Returns the status with a current backlog and the definition.
pub(super) async fn status(cx: &ApiContext, rule: &Rule) -> Json<StreamTaskStatus> {
    Json(StreamTaskStatus { definition: rule.definition(), ..listed_status(cx, rule).await })
}

/// Returns the status with a current backlog, and with the parts of records that the caller may see.
async fn listed_status(cx: &ApiContext, rule: &Rule) -> StreamTaskStatus {
    rule.monitor.measure().await;
    let mut status = rule.monitor.status();
    let has_quoting_error = has_database_error(&status);
    if status.reasons.is_empty() && status.silent_groups.is_empty() && !has_quoting_error {
        return status;
    }

    if !Box::pin(can_read_records(cx, rule)).await {
        status.silent_groups.clear();
        if has_quoting_error {
            status.error = Some(WITHHELD_ERROR.to_owned());
        }
    } else if Box::pin(can_read_dead_letters(cx, rule)).await {
        status = rule.monitor.status_with_examples();
    }
    status
}

/// Returns `true` if the caller can consume the input of a rule, and is denied none of the records that
/// it reads or writes. Its status is a copy, which has the protection of the originals (ADR 161).
async fn can_read_records(cx: &ApiContext, rule: &Rule) -> bool {
    // The permissions of the caller apply only in the tenant of the request.
    if rule.key.tenant != *cx.broker().tenant() {
        return false;
    }
    let Some((_, destinations)) = rule.outputs() else { return false };
    let Ok(system) = system_client(cx) else { return false };

    // A missing input stream can be the very error that the caller is looking for.
    let Ok(originals) = find_originals(&system, rule.input(), &destinations).await else {
        return can_consume_everything(cx);
    };
    if cx.with_handle(|handle, conn| handle.denies_originals(conn, &originals)) {
        return false;
    }

    match rule.input() {
        Some(input) => can_consume(cx, &system, input).await,
        // The input of a source is remote, so its destinations stand for it.
        None => can_consume_destinations(cx, &system, &destinations).await,
    }
}

/// Returns `true` if the caller can consume the dead letters of a rule of the request's tenant.
async fn can_read_dead_letters(cx: &ApiContext, rule: &Rule) -> bool {
    let Some((subject, _)) = rule.outputs() else { return false };
    let Ok(system) = system_client(cx) else { return false };
    can_consume(cx, &system, &input_of(&Filter::literal(subject))).await
}

/// Returns `true` if the caller can read all records of an input. A denial is not audited, because the
/// caller has not asked for them.
async fn can_consume(cx: &ApiContext, system: &LocalClient, input: &Input) -> bool {
    let Ok(streams) = find_streams(system, input).await else { return false };
    streams.iter().all(|stream| {
        input.filter.iter().all(|filter| authorize_input(cx.client(), stream.id, filter).is_ok())
    })
}

async fn can_consume_destinations(
    cx: &ApiContext,
    system: &LocalClient,
    destinations: &[Destination],
) -> bool {
    for destination in destinations {
        let is_allowed = match destination {
            Destination::Subjects(filter) => {
                can_consume_everything(cx) || can_consume(cx, system, &input_of(filter)).await
            }
            Destination::Queue(name) => Caller::of(cx.client()).allows(
                Action::Consume,
                ResourceKind::Queue,
                name.as_bytes(),
            ),
        };
        if !is_allowed {
            return false;
        }
    }
    true
}

/// Returns `true` if the caller can consume all subjects and streams, and has no deny for consuming.
fn can_consume_everything(cx: &ApiContext) -> bool {
    let permissions = &Caller::of(cx.client()).permissions;
    permissions.allows_all(Action::Consume, ResourceKind::Subject)
        && permissions.allows_all(Action::Consume, ResourceKind::Stream)
        && !permissions.denies_origins(&[Origin::Unknown])
}

/// Returns the input that has all stored records under a filter.
fn input_of(filter: &Filter) -> Input {
    Input {
        filter: filter.clone().into(),
        stream: None,
        start: Start::First,
        only_with_sender: false,
    }
}

pub(super) async fn list(
    cx: &ApiContext,
    kind: RuleKind,
    request: ListQuery,
) -> ApiResult<Json<Page<StreamTaskStatus>>> {
    let all = visible(cx, kind).await?;
    let page = Paginator::of(request.page)?.page(all.into_iter(), |rule| &rule.key.name);
    let mut items = Vec::new();
    for rule in page.items {
        items.push(listed_status(cx, &rule).await);
    }
    Ok(Json(Page { items, next: page.next }))
}

/// Creates or replaces a rule. The expressions of `text` must have passed the sandbox.
pub(super) async fn put(
    cx: &ApiContext,
    key: RuleKey,
    text: RuleText,
    create_only: bool,
) -> ApiResult<Json<StreamTaskStatus>> {
    let rules = rules(cx)?;
    let compiled = rules.compile(&key, &text).await?;
    authorize(cx, &compiled).await?;
    if let Some(plan) = compiled.plan() {
        let output = pipeline::find_output_stream(&system_client(cx)?, plan).await;
        output.map_err(|error| would_fail(&key, &error))?;
    }

    let old = rules.all().await.into_iter().find(|rule| rule.key == key);
    // A replaced pipeline keeps its state, so the caller must be able to read its old input too.
    if let Some(plan) = old.as_ref().and_then(|old| old.plan())
        && let Err(error) =
            readable_streams(cx, &system_client(cx)?, &plan.definition().input).await
        && error.is(Code::PermissionDenied)
    {
        return Err(error.hint(
            "a changed pipeline keeps the records in its state, so you need the permission for its \
             previous `from` too; otherwise delete it first",
        ));
    }

    let starts_now = compiled.input().is_some_and(|input| input.start == Start::New);
    let tenant = cx.broker().clone();
    let creator = Caller::of(cx.client());
    let owned_key = key.clone();
    let definition = text.public.clone();
    let put =
        async move { rules.put(&tenant, owned_key, (text, compiled), &creator, create_only).await };
    let rule = change(cx, "save", &key, definition, put).await?;

    if starts_now {
        // The rule must get every message that is published after the response.
        rule.monitor.wait_until_started().await;
    }
    Ok(status(cx, &rule).await)
}

pub(super) async fn delete(cx: &ApiContext, kind: RuleKind, name: &str) -> ApiResult<StatusCode> {
    let rule = find(cx, kind, name).await?;
    let rules = rules(cx)?;
    let tenant = cx.broker().clone();
    let key = rule.key.clone();
    let work = async move { rules.delete(&tenant, &key).await };
    change(cx, "delete", &rule.key, String::new(), work).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn set_paused(
    cx: &ApiContext,
    kind: RuleKind,
    name: &str,
    paused: bool,
) -> ApiResult<Json<StreamTaskStatus>> {
    let rule = find(cx, kind, name).await?;
    if cx.confined_to().is_some() && rule.text().is_none() {
        let operation = format!("pause or resume {} of the configuration file", rule.key);
        return Err(denied(cx, Denial::Operation(operation)));
    }

    let rules = rules(cx)?;
    let key = rule.key.clone();
    let verb = if paused { "pause" } else { "resume" };
    let work = async move { rules.set_paused(&key, paused).await };
    let rule = change(cx, verb, &rule.key, String::new(), work).await?;
    Ok(status(cx, &rule).await)
}

/// Finds a rule for an operation that also uses the data of the request's tenant.
pub(super) async fn find_own(
    cx: &ApiContext,
    kind: RuleKind,
    name: &str,
    verb: &str,
) -> ApiResult<Arc<Rule>> {
    let rule = find(cx, kind, name).await?;
    let key = &rule.key;
    if key.tenant != *cx.broker().tenant() {
        return Err(HttpError::invalid(format!(
            "{key} belongs to tenant {}; select it",
            key.tenant.api_name()
        )));
    }
    if cx.confined_to().is_some() && rule.text().is_none() {
        let operation = format!("{verb} {key} of the configuration file");
        return Err(denied(cx, Denial::Operation(operation)));
    }
    Ok(rule)
}

/// Starts to give its dead letters to a rule again.
pub(super) async fn replay(
    cx: &ApiContext,
    kind: RuleKind,
    name: &str,
) -> ApiResult<Json<StreamTaskStatus>> {
    let rule = find_own(cx, kind, name, "replay").await?;
    let key = &rule.key;
    let Some((subject, destinations)) = rule.outputs() else {
        return Err(HttpError::conflict(format!("{key} is invalid; correct it first")));
    };

    // The caller can have written the dead letters, and must not gain the permissions of the rule.
    for destination in destinations {
        destination.authorize(cx.client()).map_err(|missing| denied(cx, missing))?;
    }

    let filter = Filter::literal(subject);
    let streams = readable_streams(cx, &system_client(cx)?, &input_of(&filter)).await;
    let hint = "a replay needs the permission to consume the dead letters";
    start_replay(&rule.monitor, filter, streams.map_err(|error| error.hint(hint))?);
    let was_rejected = false;
    cx.begin_audit(format!("replay {key}")).end(was_rejected);
    Ok(status(cx, &rule).await)
}

/// Runs and audits a change, which completes even if the caller disconnects.
async fn change<T: Send + 'static>(
    cx: &ApiContext,
    verb: &str,
    key: &RuleKey,
    definition: String,
    work: impl Future<Output = Result<T, RuleError>> + Send + 'static,
) -> ApiResult<T> {
    let audited = cx.begin_audit(format!("{verb} {key}")).with_details(definition);
    let result = tokio::spawn(Box::pin(work)).await.map_err(|_| HttpError::internal())?;
    audited.end(result.is_err());
    result.map_err(|error| {
        let code = match error {
            RuleError::NotFound => Code::NotFound,
            RuleError::Conflict(_) => Code::Conflict,
            RuleError::Unavailable(_) => Code::Unavailable,
        };
        HttpError::new(code, format!("cannot {verb} {key}: {error}"))
    })
}

/// Checks that the caller can read the whole input of a rule, and publish all that the rule can. It also
/// refuses an input that is too large for the rule to run.
pub(super) async fn authorize(cx: &ApiContext, compiled: &Compiled) -> ApiResult<()> {
    if let Some(input) = compiled.input() {
        let streams = readable_streams(cx, &system_client(cx)?, input).await?;
        if matches!(compiled, Compiled::Pipeline(plan) if plan.definition().reads_by_time()) {
            check_merged_partitions(&streams)
                .map_err(|TaskError { message: reason, .. }| HttpError::invalid(reason))?;
        }
    }

    let hint = "a rule has the permissions of its creator, also for its `dead_letter` subject";
    let mut destinations = compiled.destinations().into_iter();
    let allowed = destinations.try_for_each(|destination| destination.authorize(cx.client()));
    allowed.map_err(|missing| denied(cx, missing).hint(hint))
}

pub(super) fn system_client(cx: &ApiContext) -> ApiResult<LocalClient> {
    let client = cx.services()?.running.context.connect_for_rules(cx.broker().tenant(), "rules");
    client.ok_or_else(HttpError::not_ready)
}

/// Returns the streams of an input, if the caller can read all of its records in them.
async fn readable_streams(
    cx: &ApiContext,
    system: &LocalClient,
    input: &Input,
) -> ApiResult<Vec<StreamStatus>> {
    let streams = find_streams(system, input).await;
    let streams =
        streams.map_err(|TaskError { message: reason, .. }| HttpError::invalid(reason))?;
    for stream in &streams {
        let allowed = input
            .filter
            .iter()
            .try_for_each(|filter| authorize_input(cx.client(), stream.id, filter));
        let hint = if input.filter.to_string() == ALARMS {
            "alarms can name any object, so ask as a user who has the grant `describe admin \
             alarms` and no deny that hides objects"
        } else {
            "a rule needs the permission to consume every subject of `from`"
        };
        allowed.map_err(|missing| denied(cx, missing).hint(hint))?;
    }
    Ok(streams)
}

fn denied(cx: &ApiContext, missing: Denial) -> HttpError {
    let error =
        HttpError::new(Code::PermissionDenied, format!("permission denied: cannot {missing}"));
    cx.broker().audit_denial(&Caller::of(cx.client()), missing, service::now_ms());
    cx.explain(error)
}

/// Returns the response for a rule that would fail with an error.
pub(super) fn would_fail(key: &RuleKey, error: &TaskError) -> HttpError {
    HttpError::invalid(format!("{key} would not run: {error}"))
}

/// Checks the number of the samples and of the recent messages of a test.
pub(super) fn check_sample_count(samples: &[PipelineSample], recent: u32) -> ApiResult<()> {
    if samples.len().saturating_add(recent as usize) > SAMPLES_MAX {
        return Err(HttpError::invalid(format!("a test can have at most {SAMPLES_MAX} records")));
    }
    Ok(())
}

/// Returns the records of a test: the `recent` messages of an input, followed by the samples.
pub(super) async fn test_records(
    cx: &ApiContext,
    input: &Input,
    recent: u32,
    samples: Vec<PipelineSample>,
) -> ApiResult<Vec<InputRecord>> {
    let mut records = Vec::new();
    if recent > 0 {
        for message in read_recent(cx, input, recent as usize).await? {
            records.extend(message.subject().map(|it| (it.clone(), message.record.clone())));
        }
    }
    for sample in samples {
        let subject = spelling::subject(&sample.subject).map_err(HttpError::invalid)?;
        records.push((subject, to_record(sample)));
    }

    // Different offsets keep the rows apart whose key is the position of their record.
    let numbered = (0..).zip(records);
    let input = |(offset, (subject, record))| InputRecord {
        partition: 0,
        epoch: 0,
        offset,
        subject,
        record,
    };
    Ok(numbered.map(input).collect())
}

fn to_record(sample: PipelineSample) -> Record {
    let header =
        |(name, value): (String, String)| Header { name: name.into(), value: Some(value.into()) };
    let mut record = Record {
        key: sample.key.map(Into::into),
        value: Some(sample.payload.into()),
        headers: sample.headers.into_iter().map(header).collect(),
        timestamp_ms: sample.timestamp_ms.unwrap_or_else(service::now_ms),
        ..Record::default()
    };

    // A sample is text, so it must not be decoded with the schema of its stream.
    record.properties_mut().content_type = Some("application/json".into());
    if sample.client_id.is_some() || sample.user.is_some() {
        let client = sample.client_id.unwrap_or_default().into();
        let user = sample.user.unwrap_or_default().into();
        record.properties_mut().sender = Some(Arc::new(Sender { client, user, is_will: false }));
    }
    record
}

/// Returns up to `limit` of the most recent stored messages of an input, oldest first.
async fn read_recent(cx: &ApiContext, input: &Input, limit: usize) -> ApiResult<Vec<Arc<Message>>> {
    // This privileged client only finds the streams and offsets. The caller's client reads the
    // records, so its permissions apply.
    let system = system_client(cx)?;
    let streams = readable_streams(cx, &system, input).await?;
    let _permit = ScanPermit::acquire(cx).await;

    let mut reads = Vec::new();
    for stream in &streams {
        reads.extend(input.filter.iter().map(|filter| (stream, filter)));
    }

    let mut messages = Vec::new();
    for (stream, filter) in reads {
        let found = Box::pin(recent_messages(&system, cx.client(), stream, filter, limit)).await;
        let found = found.map_err(|TaskError { message: reason, .. }| {
            HttpError::new(Code::Unavailable, reason)
        })?;
        // A message that matches several filters belongs to the first one.
        messages.extend(found.into_iter().filter(|message| {
            message.subject().is_none_or(|subject| {
                input.filter.iter().find(|candidate| candidate.matches(subject)) == Some(filter)
            })
        }));

        keep_newest(&mut messages, limit);
    }
    Ok(messages)
}

/// Sorts messages by time, and keeps up to `limit` of the newest, of about [`RECENT_BYTES_MAX`].
fn keep_newest(messages: &mut Vec<Arc<Message>>, limit: usize) {
    messages.sort_by_key(|message| message.record.timestamp_ms);

    let mut first_kept = messages.len();
    let mut bytes = 0;
    for message in messages.iter().rev().take(limit) {
        if bytes >= RECENT_BYTES_MAX {
            break;
        }
        bytes += message.record.size();
        first_kept -= 1;
    }
    messages.drain(..first_kept);
}
