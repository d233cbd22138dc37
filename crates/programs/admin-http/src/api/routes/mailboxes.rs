//! `/mailboxes`: the mailboxes of agents. The mq9 service authorizes every operation.

use std::time::{Duration, Instant};

use admin_api::{
    Content, Failure, FailureKind, Header, Mailbox, MailboxMessage, MailboxMessageQuery,
    MailboxMessages, MailboxSpec, NewMailboxMessage, RepublishMail, Republished,
    SentMailboxMessage,
};
use mq9::ErrorKind;
use mq9::mailbox::{MailboxQuery, Mailboxes, Message, NewMailbox, NewMessage, Query};
use security::{Action, TenantName};
use service::Caller;

use super::prelude::*;
use super::queue_messages::{
    PULL_MAX, REPUBLISH_DEFAULT, REPUBLISH_TIME, after_republishing, republish_turn,
};
use crate::api::encoding::{from_content, to_content};

define_routes!(list, create, show, remove, messages, send, remove_message, republish, remove_group);

/// Converts an error of the mq9 service.
pub(in crate::api) fn failed(cx: &ApiContext, error: mq9::Error) -> HttpError {
    let code = match error.kind {
        ErrorKind::Invalid => Code::Invalid,
        ErrorKind::Denied => Code::PermissionDenied,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::Conflict => Code::Conflict,
        ErrorKind::Limit => Code::Limit,
        ErrorKind::Timeout | ErrorKind::Unavailable => Code::Unavailable,
    };
    cx.explain(HttpError::new(code, error.message))
}

/// Returns the mailboxes of the selected tenant, and the caller.
async fn open(cx: &ApiContext) -> ApiResult<(Mailboxes, Caller)> {
    let caller = Caller::from(cx.with_handle(|handle, conn| handle.caller(conn)));
    let tenant = cx.services()?.running.mq9.tenant(&caller.tenant).await;
    Ok((tenant.map_err(|error| failed(cx, error))?.mailboxes, caller))
}

/// Fails if a new user would become the owner of what an earlier user of this name has left.
pub(super) async fn check_unused_names(
    cx: &ApiContext,
    tenant: &TenantName,
    users: Vec<String>,
) -> ApiResult<()> {
    let Some(user) = find_owner(cx, tenant, users).await? else { return Ok(()) };
    let message = format!("cannot create user {user:?}: this name still owns mailboxes or agents");
    Err(HttpError::conflict(message)
        .hint("delete them, or give them to the new user with --adopt (`?adopt=true` in the API)"))
}

/// Returns the first of `users` that owns mailboxes or agents in a tenant. Only the tenant's home
/// shard knows that, so another shard asks it.
async fn find_owner(
    cx: &ApiContext,
    tenant: &TenantName,
    users: Vec<String>,
) -> ApiResult<Option<String>> {
    let services = cx.services()?;
    #[cfg(feature = "standard")]
    if let Some(broker) = services.tenants.broker(tenant).filter(|broker| !broker.is_home())
        && let Some(front) = cx.cluster()
    {
        use node::cluster::messages::{AdminRequest, receive};

        /// The home may have to load the tenant's mailboxes first.
        const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

        let home = broker.home().0;
        let request = AdminRequest::FindOwner { tenant: tenant.clone(), users };
        let ask = async {
            let mut stream = front.connect_patiently(home, &request).await?;
            let answer = receive::<Result<Option<String>, String>>(&mut stream);
            let answer = tokio::time::timeout(ANSWER_TIMEOUT, answer).await??;
            answer.map_err(std::io::Error::other)
        };
        return ask.await.map_err(|error| {
            let text =
                format!("failed to look up the mailboxes of a new user on shard {home}: {error}");
            HttpError::new(Code::Unavailable, text)
                .hint("`robust-ctl cluster status` shows its state")
        });
    }

    services.running.mq9.find_owner(tenant, users).await.map_err(|error| failed(cx, error))
}

/// Converts the result of a deletion.
fn deleted(cx: &ApiContext, result: mq9::Result<()>) -> ApiResult<StatusCode> {
    result.map(|()| StatusCode::NO_CONTENT).map_err(|error| failed(cx, error))
}

/// Lists the mailboxes that the caller can describe, ordered by address. A page has at most 1,000.
#[route(get, "/mailboxes", AnsweredBy::Home)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Mailbox>>> {
    let paginator = Paginator::of(request.page)?;
    let (mailboxes, caller) = open(&cx).await?;
    let after = Some(paginator.after.clone());
    let limit = u32::try_from(paginator.limit).ok();
    let query = MailboxQuery { after, limit, ..MailboxQuery::default() };
    let matches = |address: &str| paginator.matches(address);
    let mut budget = paginator.budget();
    let should_stop_after = |scanned| {
        budget.spend(scanned);
        budget.is_spent()
    };
    let page = mailboxes.list_matching(&caller, query, matches, should_stop_after).await;
    let is_listed = page.next.as_ref() == page.mailboxes.last().map(|last| &last.address);
    let next = page.next.map(|key| if is_listed { key } else { paginator.opaque(key) });
    Ok(Json(Page { items: page.mailboxes, next }))
}

/// Creates a mailbox that belongs to the caller.
#[route(post, "/mailboxes", AnsweredBy::Home, status = 201)]
async fn create(
    cx: ApiContext,
    Body(spec): Body<MailboxSpec>,
) -> ApiResult<(StatusCode, Json<Mailbox>)> {
    let (mailboxes, caller) = open(&cx).await?;
    let MailboxSpec { name, ttl_ms, description, public, max_deliveries, dead_letter } = spec;
    let ttl = ttl_ms.map(Duration::from_millis);
    let new = NewMailbox {
        name,
        ttl,
        description,
        public,
        idempotent: false,
        max_deliveries,
        dead_letter,
    };

    let address = mailboxes.create(&caller, new).await.map_err(|error| failed(&cx, error))?.address;
    cx.audit(broker::AuditKind::Change, format!("create mailbox {address}"));
    let created = mailboxes.describe(mailboxes.system(), &address);
    Ok((StatusCode::CREATED, Json(created.map_err(|error| failed(&cx, error))?)))
}

/// Returns a mailbox with its groups.
#[route(get, "/mailboxes/{address}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(address): Path<String>) -> ApiResult<Json<Mailbox>> {
    let (mailboxes, caller) = open(&cx).await?;
    mailboxes.describe(&caller, &address).map(Json).map_err(|error| failed(&cx, error))
}

/// Deletes a mailbox with its messages and groups.
#[route(delete, "/mailboxes/{address}", AnsweredBy::Home)]
async fn remove(cx: ApiContext, Path(address): Path<String>) -> ApiResult<StatusCode> {
    let (mailboxes, caller) = open(&cx).await?;
    deleted(&cx, mailboxes.delete(&caller, &address).await)
}

fn view(message: Message) -> MailboxMessage {
    let header = |(name, value)| Header { name, value: Some(Content::Text(value)) };
    let failure = message.source().map(|(address, id)| Failure {
        kind: FailureKind::Mailbox,
        name: address.to_owned(),
        origin: address.to_owned(),
        remote: false,
        partition: None,
        offset: Some(id),
        reason: None,
        attempts: None,
    });

    MailboxMessage {
        failure,
        id: message.id,
        priority: message.priority,
        sender: message.sender,
        time_ms: message.created_ms,
        expires_ms: message.expires_ms,
        key: message.key,
        tags: message.tags,
        headers: message.headers.into_iter().map(header).collect(),
        value: to_content(&message.payload),
    }
}

/// Returns the oldest matching messages of a mailbox. It does not affect any group.
#[route(get, "/mailboxes/{address}/messages", AnsweredBy::Home, body = MailboxMessages)]
async fn messages(
    cx: ApiContext,
    Path(address): Path<String>,
    PlainQuery(query): PlainQuery<MailboxMessageQuery>,
) -> ApiResult<Response> {
    let (mailboxes, caller) = open(&cx).await?;
    let permit = cx.page_permit().await;
    let MailboxMessageQuery { from, key, tag, limit } = query;
    let query = Query { key, tags: Vec::from_iter(tag), from_id: from, limit, ..Query::default() };
    let found =
        mailboxes.query(&caller, &address, query).await.map_err(|error| failed(&cx, error))?;
    permit.respond(&MailboxMessages { items: found.into_iter().map(view).collect() })
}

/// Sends a message to a mailbox. The response follows when the message is durable.
#[route(post, "/mailboxes/{address}/messages", AnsweredBy::Home)]
async fn send(
    cx: ApiContext,
    Path(address): Path<String>,
    Body(request): Body<NewMailboxMessage>,
) -> ApiResult<Json<SentMailboxMessage>> {
    let (mailboxes, caller) = open(&cx).await?;
    let message = NewMessage {
        payload: from_content(request.value)?,
        priority: request.priority.unwrap_or_default(),
        key: request.key,
        tags: request.tags,
        delay: request.delay_ms.map(Duration::from_millis),
        ttl: request.ttl_ms.map(Duration::from_millis),
        headers: Vec::new(),
    };

    cx.admit_message(message.payload.len()).await?;
    let id =
        mailboxes.send(&caller, &address, message).await.map_err(|error| failed(&cx, error))?;
    Ok(Json(SentMailboxMessage { id }))
}

/// Moves dead letters among the first 1,000 messages back to their mailboxes, with the caller as
/// their sender. A message is removed only after its copy is stored.
#[route(post, "/mailboxes/{address}/republish", AnsweredBy::Home)]
async fn republish(
    cx: ApiContext,
    Path(address): Path<String>,
    Body(RepublishMail { id, limit }): Body<RepublishMail>,
) -> ApiResult<Json<Republished>> {
    let limit = u64::from(up_to("limit", limit.unwrap_or(REPUBLISH_DEFAULT), PULL_MAX)?);
    let (mailboxes, caller) = open(&cx).await?;
    // Check the permission to delete first, so that no copy is stored whose original must stay.
    mailboxes.check(&caller, Action::Purge, &address).map_err(|error| failed(&cx, error))?;

    let _turn = republish_turn(&cx).await;
    let count = if id.is_some() { 1 } else { PULL_MAX };
    let query = Query { from_id: id, limit: Some(count), ..Query::default() };
    let mut messages =
        mailboxes.query(&caller, &address, query).await.map_err(|error| failed(&cx, error))?;
    messages.retain(|message| id.is_none_or(|id| id == message.id));

    let audited = cx.begin_audit(format!("republish mailbox {address}"));
    let began = Instant::now();
    let mut result = Republished::default();
    let owner_of = |address: &str| {
        mailboxes.describe(mailboxes.system(), address).ok().map(|mailbox| mailbox.owner)
    };
    let owner = owner_of(address.as_str());
    let moving = async {
        for message in messages {
            if result.republished == limit || began.elapsed() >= REPUBLISH_TIME {
                break;
            }

            let id = message.id;
            let source = message.source().map(|(from, _)| from.to_owned());
            // Return a message only to a mailbox of the same owner, because another user may have
            // taken its address since.
            let Some(source) = source.filter(|from| owner_of(from.as_str()) == owner) else {
                result.skipped += 1;
                continue;
            };
            match mailboxes.send(&caller, &source, message.into_retry()).await {
                Ok(_) => {
                    result.republished += 1;
                    mailboxes.delete_message(&caller, &address, id).await?;
                }
                Err(error) if error.kind == ErrorKind::NotFound => result.skipped += 1,
                Err(error) => return Err(error),
            }
        }
        mailboxes.describe(mailboxes.system(), &address).map(|mailbox| mailbox.messages)
    };

    let remaining = moving.await;
    // Only a request that has republished something is audited.
    let was_rejected = result.republished == 0;
    audited.end(was_rejected);
    result.remaining =
        remaining.map_err(|error| after_republishing(result.republished, failed(&cx, error)))?;
    Ok(Json(result))
}

/// Deletes a message of a mailbox.
#[route(
    delete,
    "/mailboxes/{address}/messages/{id}",
    AnsweredBy::Home,
    params(
        ("address" = String, Path, description = "The address of the mailbox."),
        ("id" = u64, Path, description = "The message id.")
    )
)]
async fn remove_message(
    cx: ApiContext,
    Path((address, id)): Path<(String, String)>,
) -> ApiResult<StatusCode> {
    let id: u64 = id.parse().map_err(|_| HttpError::invalid("the message id must be a number"))?;
    let (mailboxes, caller) = open(&cx).await?;
    let action = format!("delete message {id} of mailbox {address}");
    let audited = cx.begin_audit(action);
    let result = mailboxes.delete_message(&caller, &address, id).await;
    audited.end(result.is_err());
    deleted(&cx, result)
}

/// Deletes a group of a mailbox with its position and its leases.
#[route(delete, "/mailboxes/{address}/groups/{group}", AnsweredBy::Home)]
async fn remove_group(
    cx: ApiContext,
    Path((address, group)): Path<(String, String)>,
) -> ApiResult<StatusCode> {
    let (mailboxes, caller) = open(&cx).await?;
    deleted(&cx, mailboxes.delete_group(&caller, &address, &group).await)
}
