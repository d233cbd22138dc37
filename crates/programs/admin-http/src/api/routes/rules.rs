//! What `/pipelines` and `/connectors` have in common (ADR 145).
//!
//! A rule is a pipeline or a connector.

use std::sync::Arc;

use admin_api::StreamTaskStatus;
use broker_api::{Message, StreamStatus};
use config::RuleText;
use model::filter::Filter;
use node::registry::rules::{Compiled, Rule, RuleError, RuleKey, RuleKind, Rules};
use service::task::{
    Input, Start, TaskError, authorize_input, check_merged_partitions, find_streams,
    recent_messages, start_replay,
};
use service::{Caller, LocalClient};

use super::prelude::*;
use super::search::ScanPermit;

/// Maximum number of records in a test.
pub(super) const SAMPLES_MAX: usize = 1_000;
/// The size of the recent messages of a test beyond which older ones are left out, in bytes.
const RECENT_BYTES_MAX: usize = 512 << 10;

pub(super) fn rules(cx: &ApiContext) -> ApiResult<Arc<Rules>> {
    Ok(cx.services()?.running.rules.clone())
}

/// Returns the identity of a rule in the tenant of the request.
pub(super) fn key(cx: &ApiContext, kind: RuleKind, name: &str) -> RuleKey {
    RuleKey { kind, name: name.to_owned(), tenant: cx.broker().tenant().to_string() }
}

/// Returns the rules that a request covers, ordered by name. Without a `Tenant` header, these include
/// the rules that the configuration file defines for other tenants.
async fn visible(cx: &ApiContext, kind: RuleKind) -> ApiResult<Vec<Arc<Rule>>> {
    let mut all = rules(cx)?.all().await;
    all.retain(|rule| {
        let is_own = rule.key.tenant == **cx.broker().tenant();
        let is_of_file = rule.text().is_none() && cx.includes_tenant(&rule.key.tenant);
        rule.key.kind == kind && (is_own || is_of_file)
    });
    Ok(all)
}

pub(super) async fn find(cx: &ApiContext, kind: RuleKind, name: &str) -> ApiResult<Arc<Rule>> {
    let found = visible(cx, kind).await?.into_iter().find(|rule| rule.key.name == name);
    found.ok_or_else(|| HttpError::not_found(kind.noun(), name))
}

/// Returns the status with a current backlog and the definition.
pub(super) async fn status(rule: &Rule) -> Json<StreamTaskStatus> {
    rule.monitor.measure().await;
    Json(StreamTaskStatus { definition: rule.definition(), ..rule.monitor.status() })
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
        rule.monitor.measure().await;
        items.push(rule.monitor.status());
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
    let compiled = rules.compile(&key, &text).await.map_err(HttpError::invalid)?;
    authorize(cx, &compiled).await?;
    check_alarm(cx, &key, &compiled)?;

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
    Ok(status(&rule).await)
}

/// Refuses an alarm for silence to the user of a tenant. That user could not see it, but could keep it
/// raised, and send any text to the operator as the name of a device.
fn check_alarm(cx: &ApiContext, key: &RuleKey, compiled: &Compiled) -> ApiResult<()> {
    let raises_alarm =
        matches!(compiled, Compiled::Pipeline(plan) if plan.definition().raises_alarm());
    if raises_alarm && cx.confined_to().is_some() {
        return Err(HttpError::invalid(format!(
            "{key} would raise an alarm of the server, which the users of a tenant cannot see; set \
             `to` (--to) to get a message instead, for example on silent/{{group}}"
        )));
    }
    Ok(())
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
        return Err(denied(cx, format!("pause or resume {} of the configuration file", rule.key)));
    }

    let rules = rules(cx)?;
    let key = rule.key.clone();
    let verb = if paused { "pause" } else { "resume" };
    let work = async move { rules.set_paused(&key, paused).await };
    let rule = change(cx, verb, &rule.key, String::new(), work).await?;
    Ok(status(&rule).await)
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
    if key.tenant != **cx.broker().tenant() {
        return Err(HttpError::invalid(format!(
            "{key} belongs to tenant {}; select it",
            key.tenant
        )));
    }
    if cx.confined_to().is_some() && rule.text().is_none() {
        return Err(denied(cx, format!("{verb} {key} of the configuration file")));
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
    let letters = Input {
        filter: filter.clone().into(),
        stream: None,
        start: Start::First,
        only_with_sender: false,
    };
    let streams = readable_streams(cx, &system_client(cx)?, &letters).await;
    let hint = "a replay needs the permission to consume the dead letters";
    start_replay(&rule.monitor, filter, streams.map_err(|error| error.hint(hint))?);
    let was_rejected = false;
    cx.begin_audit(format!("replay {key}")).end(was_rejected);
    Ok(status(&rule).await)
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
                .map_err(|TaskError(reason)| HttpError::invalid(reason))?;
        }
    }

    let hint = "a rule has the permissions of its creator, also for its `dead_letter` subject";
    let mut destinations = compiled.destinations().into_iter();
    let allowed = destinations.try_for_each(|destination| destination.authorize(cx.client()));
    allowed.map_err(|missing| denied(cx, missing).hint(hint))
}

fn system_client(cx: &ApiContext) -> ApiResult<LocalClient> {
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
    let streams = streams.map_err(|TaskError(reason)| HttpError::invalid(reason))?;
    for stream in &streams {
        let allowed = input
            .filter
            .iter()
            .try_for_each(|filter| authorize_input(cx.client(), stream.id, filter));
        let hint = "a rule needs the permission to consume every subject of `from`";
        allowed.map_err(|missing| denied(cx, missing).hint(hint))?;
    }
    Ok(streams)
}

fn denied(cx: &ApiContext, missing: String) -> HttpError {
    let error =
        HttpError::new(Code::PermissionDenied, format!("permission denied: cannot {missing}"));
    cx.broker().audit_denial(&Caller::of(cx.client()), missing, service::now_ms());
    cx.explain(error)
}

/// Returns up to `limit` of the most recent stored messages of an input, oldest first.
pub(super) async fn recent(
    cx: &ApiContext,
    input: &Input,
    limit: usize,
) -> ApiResult<Vec<Arc<Message>>> {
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
        let found = found.map_err(|TaskError(reason)| HttpError::new(Code::Unavailable, reason))?;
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
