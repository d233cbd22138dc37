//! The requests for mailboxes in versions 1 and 2 of the protocol, which work on the same mailboxes.
//!
//! A successful response of version 2 has `"error": ""`. One of version 1 has no `error`, because its
//! clients fail on that key. Both versions share `MAILBOX.CREATE`, which follows version 1.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, BufMut, Bytes};
use model::record::{Header, Record};
use security::{Action, ResourceKind};
use serde::{Deserialize, Serialize};
use serde_json::json;
use service::Caller;

use crate::error::{Error, ErrorKind, Result};
use crate::json::{parse, response};
use crate::mailbox::{
    Cursors, Fetch, MailboxQuery, Mailboxes, Message, MessageSummary, NewMailbox, NewMessage,
    Outcome, Poll, Priority, Query, Start,
};

/// The wait of a fetch that does not give one, in milliseconds.
const WAIT_DEFAULT_MS: u64 = 500;
/// Maximum time in milliseconds by which a fetch is answered early. Clients commonly use the same
/// time for the wait and for their own timeout.
const WAIT_MARGIN_MS: u64 = 200;
/// The wait of one poll of a subscription.
const POLL_WAIT: Duration = Duration::from_secs(30);
/// The cursor of a priority that a subscription does not read. It is beyond every message.
const EXCLUDED: u64 = u64::MAX;

/// Executes a request. `operation` is its subject without `$mq9.AI.`.
pub(crate) async fn call(
    mailboxes: &Mailboxes,
    caller: &Caller,
    operation: &str,
    record: Record,
) -> Result<Record> {
    let mut tokens = operation.splitn(3, '.');
    let area = tokens.next().unwrap_or_default();
    let command = tokens.next().unwrap_or_default();
    let rest = tokens.next();

    let done = || response(&json!({ "error": "" }));
    match (area, command, rest) {
        ("MAILBOX", "CREATE", None) => create(mailboxes, caller, &record).await,
        ("MAILBOX", "INFO", Some(address)) => {
            Ok(response(&json!({ "error": "", "mailbox": mailboxes.describe(caller, address)? })))
        }
        ("MAILBOX", "REMOVE", Some(address)) => {
            mailboxes.delete(caller, address).await.map(|()| done())
        }
        ("MSG", "SEND", Some(address)) => send(mailboxes, caller, address, None, record).await,
        ("MSG", "FETCH", Some(address)) => fetch(mailboxes, caller, address, &record).await,
        ("MSG", "ACK", Some(address)) => {
            ack(mailboxes, caller, address, &record).await.map(|()| done())
        }
        ("MSG", "QUERY", Some(address)) => query(mailboxes, caller, address, &record).await,
        ("MSG", "DELETE", Some(rest)) => {
            delete_message(mailboxes, caller, rest).await?;
            Ok(response(&json!({ "error": "", "deleted": true })))
        }
        ("GROUP", "DELETE", Some(address)) => {
            let GroupRequest { group_name } = parse("GROUP.DELETE", &record)?;
            mailboxes.delete_group(caller, address, &group_name).await.map(|()| done())
        }

        // The remaining subjects are those of version 1.
        ("MAILBOX", "MSG", Some(rest)) => {
            let (address, priority) = split_priority(rest);
            send(mailboxes, caller, address, priority.and_then(Priority::parse), record).await
        }
        ("MAILBOX", "LIST", Some(address)) => list_messages(mailboxes, caller, address).await,
        ("MAILBOX", "DELETE", Some(rest)) => {
            delete_message(mailboxes, caller, rest).await?;
            Ok(response(&json!({ "deleted": true })))
        }
        ("PUBLIC", "LIST", None) => list_public(mailboxes, caller, &record).await,
        _ => Err(Error::invalid(format!("unrecognized mq9 subject: $mq9.AI.{operation}"))),
    }
}

/// Splits the end of a version 1 subject into the address and the priority or wildcard.
fn split_priority(rest: &str) -> (&str, Option<&str>) {
    match rest.rsplit_once('.') {
        Some((address, last)) if matches!(last, "*" | ">") || Priority::parse(last).is_some() => {
            (address, Some(last))
        }
        Some(_) | None => (rest, None),
    }
}

/// Returns the name of a priority in version 1, which has three.
fn version_1_name(priority: Priority) -> &'static str {
    match priority {
        Priority::Critical | Priority::Urgent => "high",
        Priority::Normal | Priority::Low => priority.as_str(),
    }
}

/// Clients send an empty string for a value that is not set.
fn given(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

fn milliseconds(seconds: u64) -> i64 {
    i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX)
}

#[derive(Deserialize)]
struct CreateRequest {
    name: Option<String>,
    ttl: Option<u64>,
    desc: Option<String>,
    public: Option<bool>,
    idempotent: Option<bool>,
    max_deliveries: Option<u32>,
    dead_letter: Option<String>,
}

async fn create(mailboxes: &Mailboxes, caller: &Caller, record: &Record) -> Result<Record> {
    let request: CreateRequest = parse("MAILBOX.CREATE", record)?;
    let public = request.public.unwrap_or(false);
    let new = NewMailbox {
        name: given(request.name),
        ttl: request.ttl.map(Duration::from_secs),
        description: request.desc.unwrap_or_default(),
        public,
        // Version 1 names only public mailboxes, and their creation is idempotent.
        idempotent: request.idempotent.unwrap_or(public),
        max_deliveries: request.max_deliveries,
        dead_letter: given(request.dead_letter),
    };
    let created = mailboxes.create(caller, new).await?;
    let address = &created.address;
    Ok(response(&json!({ "mail_address": address, "mail_id": address, "created": created.is_new })))
}

/// Reads the options of a message from its headers.
fn new_message(record: Record) -> Result<NewMessage> {
    let mut message = NewMessage { payload: record.payload(), ..NewMessage::default() };
    for Header { name, value } in record.headers {
        let name = String::from_utf8_lossy(&name).into_owned();
        let value = String::from_utf8_lossy(&value.unwrap_or_default()).into_owned();
        let seconds = || match value.parse() {
            Ok(seconds) => Ok(Some(Duration::from_secs(seconds))),
            Err(_) => Err(Error::invalid(format!("the header {name} must be a number of seconds"))),
        };

        match name.to_ascii_lowercase().as_str() {
            "mq9-priority" => message.priority = Priority::parse(&value).unwrap_or_default(),
            "mq9-key" => message.key = Some(value),
            "mq9-delay" => message.delay = seconds()?,
            "mq9-ttl" => message.ttl = seconds()?,
            "mq9-tags" => {
                let tags = value.split(',').map(str::trim).filter(|tag| !tag.is_empty());
                message.tags.extend(tags.map(str::to_owned));
            }
            _ => message.headers.push((name, value)),
        }
    }
    Ok(message)
}

async fn send(
    mailboxes: &Mailboxes,
    caller: &Caller,
    address: &str,
    priority: Option<Priority>,
    record: Record,
) -> Result<Record> {
    let mut message = new_message(record)?;
    message.priority = priority.unwrap_or(message.priority);
    let id = mailboxes.send(caller, address, message).await?;
    Ok(response(&json!({ "error": "", "msg_id": id.map_or(-1, u64::cast_signed) })))
}

/// The encoding of payloads in a response.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Encoding {
    #[default]
    Base64,
    /// Text for payloads that are UTF-8, and base64 for the others.
    Text,
}

#[derive(Serialize)]
struct MessageItem<'a> {
    msg_id: u64,
    payload: String,
    encoding: Encoding,
    priority: &'static str,
    /// The headers as a NATS header block.
    header: Option<Vec<u8>>,
    headers: BTreeMap<&'a str, &'a str>,
    /// The arrival as Unix time in seconds.
    create_time: i64,
    key: Option<&'a str>,
    tags: &'a [String],
    sender: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliveries: Option<u32>,
}

impl<'a> MessageItem<'a> {
    fn new(message: &'a Message, encoding: Encoding) -> Self {
        let (payload, encoding) = match std::str::from_utf8(&message.payload) {
            Ok(text) if encoding == Encoding::Text => (text.to_owned(), Encoding::Text),
            Ok(_) | Err(_) => (STANDARD.encode(&message.payload), Encoding::Base64),
        };
        let headers = message.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let lines: String =
            headers.clone().flat_map(|(name, value)| [name, ": ", value, "\r\n"]).collect();

        Self {
            msg_id: message.id,
            payload,
            encoding,
            // Report a low priority as normal, because clients of version 2 fail on an unknown one.
            priority: message.priority.min(Priority::Normal).as_str(),
            header: (!lines.is_empty()).then(|| format!("NATS/1.0\r\n{lines}\r\n").into_bytes()),
            headers: headers.collect(),
            create_time: message.created_ms / 1000,
            key: message.key.as_deref(),
            tags: &message.tags,
            sender: &message.sender,
            deliveries: message.deliveries,
        }
    }
}

fn messages_response(messages: &[Message], encoding: Option<Encoding>) -> Record {
    #[derive(Serialize)]
    struct Body<'a> {
        error: &'static str,
        messages: Vec<MessageItem<'a>>,
    }
    let items =
        messages.iter().map(|message| MessageItem::new(message, encoding.unwrap_or_default()));
    response(&Body { error: "", messages: items.collect() })
}

#[derive(Deserialize)]
struct FetchRequest {
    group_name: Option<String>,
    deliver: Option<String>,
    from_time: Option<u64>,
    from_id: Option<u64>,
    force_deliver: Option<bool>,
    config: Option<FetchConfig>,
    encoding: Option<Encoding>,
}

#[derive(Default, Deserialize)]
struct FetchConfig {
    num_msgs: Option<u32>,
    max_wait_ms: Option<u64>,
    lease_ms: Option<u64>,
}

async fn fetch(
    mailboxes: &Mailboxes,
    caller: &Caller,
    address: &str,
    record: &Record,
) -> Result<Record> {
    let request: FetchRequest = parse("MSG.FETCH", record)?;
    let config = request.config.unwrap_or_default();
    let lease = config.lease_ms.filter(|ms| *ms > 0).map(Duration::from_millis);
    let start = match given(request.deliver).as_deref() {
        // Workers must also get the work that was sent before the first of them started.
        None if lease.is_some() => Start::Earliest,
        None | Some("latest") => Start::Latest,
        Some("earliest") => Start::Earliest,
        Some("from_time") => Start::Time(milliseconds(request.from_time.unwrap_or(0))),
        Some("from_id") => Start::Id(request.from_id.unwrap_or(0)),
        Some(_) => {
            return Err(Error::invalid("deliver must be latest, earliest, from_time or from_id"));
        }
    };

    // The wait below ends a little early, because a client can use the same time as its timeout.
    let wait_ms = config.max_wait_ms.unwrap_or(WAIT_DEFAULT_MS);
    let fetch = Fetch {
        group: given(request.group_name),
        start,
        reset: request.force_deliver.unwrap_or(false),
        limit: config.num_msgs,
        wait: Duration::from_millis(wait_ms - WAIT_MARGIN_MS.min(wait_ms / 20)),
        lease,
    };
    Ok(messages_response(&mailboxes.fetch(caller, address, fetch).await?, request.encoding))
}

#[derive(Deserialize)]
struct GroupRequest {
    group_name: String,
}

#[derive(Deserialize)]
struct AckRequest {
    group_name: String,
    mail_address: Option<String>,
    msg_id: u64,
    action: Option<String>,
    delay_ms: Option<u64>,
}

async fn ack(mailboxes: &Mailboxes, caller: &Caller, address: &str, record: &Record) -> Result<()> {
    let request: AckRequest = parse("MSG.ACK", record)?;
    if given(request.mail_address).is_some_and(|named| named != address) {
        return Err(Error::invalid("mail_address differs from the address in the subject"));
    }
    let outcome = match given(request.action).as_deref() {
        None | Some("ack") => Outcome::Processed,
        Some("retry") => Outcome::Retry(Duration::from_millis(request.delay_ms.unwrap_or(0))),
        Some("extend") => Outcome::InProgress,
        Some("reject") => Outcome::Reject,
        Some(_) => return Err(Error::invalid("action must be ack, retry, extend or reject")),
    };
    mailboxes.ack(caller, address, &request.group_name, request.msg_id, outcome).await
}

#[derive(Deserialize)]
struct QueryRequest {
    key: Option<String>,
    tags: Option<Vec<String>>,
    since: Option<u64>,
    from_id: Option<u64>,
    limit: Option<u64>,
    encoding: Option<Encoding>,
}

async fn query(
    mailboxes: &Mailboxes,
    caller: &Caller,
    address: &str,
    record: &Record,
) -> Result<Record> {
    let request: QueryRequest = parse("MSG.QUERY", record)?;
    let query = Query {
        key: given(request.key),
        sender: None,
        tags: request.tags.unwrap_or_default(),
        since_ms: request.since.map(milliseconds),
        from_id: request.from_id,
        limit: request.limit.map(|limit| u32::try_from(limit).unwrap_or(u32::MAX)),
    };
    Ok(messages_response(&mailboxes.query(caller, address, query).await?, request.encoding))
}

/// Deletes the message that `ADDRESS.ID` names.
async fn delete_message(mailboxes: &Mailboxes, caller: &Caller, rest: &str) -> Result<()> {
    let (address, id) = rest.rsplit_once('.').unwrap_or((rest, ""));
    let id = id.parse().map_err(|_| Error::invalid(format!("invalid msg_id: {id}")))?;
    mailboxes.delete_message(caller, address, id).await
}

async fn list_messages(mailboxes: &Mailboxes, caller: &Caller, address: &str) -> Result<Record> {
    let item = |MessageSummary { id, priority, created_ms }| json!({ "msg_id": id.to_string(), "priority": version_1_name(priority), "ts": created_ms / 1000 });
    let messages: Vec<_> =
        mailboxes.summarize(caller, address).await?.into_iter().map(item).collect();
    Ok(response(&json!({ "mail_id": address, "messages": messages })))
}

#[derive(Deserialize)]
struct ListRequest {
    after: Option<String>,
    limit: Option<u32>,
}

async fn list_public(mailboxes: &Mailboxes, caller: &Caller, record: &Record) -> Result<Record> {
    let ListRequest { after, limit } = parse("PUBLIC.LIST", record)?;
    let query = MailboxQuery { after, limit, public_only: true, ..MailboxQuery::default() };
    let page = mailboxes.list(caller, query).await;
    let item = |mailbox: &admin_api::Mailbox| json!({ "mail_id": mailbox.address, "desc": mailbox.description });
    let items: Vec<_> = page.mailboxes.iter().map(item).collect();
    Ok(response(&json!({ "mailboxes": items, "next": page.next })))
}

/// Executes one poll of a version 1 subscription to `$mq9.AI.MAILBOX.MSG.` and `rest`.
///
/// The request has the queue group as its value, and as its key the key of the previous response.
/// Each header of the response is a message: its subject and its payload.
pub(crate) async fn poll(
    mailboxes: &Mailboxes,
    caller: &Caller,
    rest: &str,
    record: &Record,
) -> Result<Record> {
    let (address, selected) = split_priority(rest);
    let subject_of = |priority: Priority| match selected {
        Some("*" | ">") => format!("$mq9.AI.MAILBOX.MSG.{address}.{}", version_1_name(priority)),
        Some(_) | None => format!("$mq9.AI.MAILBOX.MSG.{rest}"),
    };
    let is_selected = |priority: Priority| match selected.unwrap_or("normal") {
        "*" | ">" => true,
        name => name == priority.as_str() || name == version_1_name(priority),
    };
    let is_denied =
        |priority| is_subscription_denied(caller, &subject_of(priority), record.value.as_deref());

    // The key identifies the mailbox, and then has the cursor of each priority.
    let mut state = record.key.clone().unwrap_or_default();
    let mailbox = state.try_get_u64().ok();
    let cursors: Cursors = Priority::ALL.map(|priority| {
        let cursor = state.try_get_u64().unwrap_or(0);
        if is_selected(priority) && !is_denied(priority) { cursor } else { EXCLUDED }
    });
    if cursors.iter().all(|cursor| *cursor == EXCLUDED) {
        return Err(Error::new(ErrorKind::Denied, "permission denied"));
    }

    let group = record.value.as_deref().map(String::from_utf8_lossy);
    let mut poll = Poll { mailbox, cursors, group: group.as_deref(), wait: POLL_WAIT };
    let messages = mailboxes.poll(caller, address, &mut poll).await?;

    let mut next_state = Vec::new();
    if let Some(mailbox) = poll.mailbox {
        next_state.put_u64(mailbox);
    }
    for cursor in poll.cursors {
        next_state.put_u64(cursor);
    }
    let header = |message: Message| Header {
        name: subject_of(message.priority).into(),
        value: Some(envelope(&message)),
    };
    let headers = messages.into_iter().map(header).collect();
    Ok(Record { key: Some(next_state.into()), headers, ..Record::default() })
}

/// Returns `true` if the caller must not subscribe to a NATS subject with this queue group.
fn is_subscription_denied(caller: &Caller, subject: &str, group: Option<&[u8]>) -> bool {
    let subject = subject.replace('.', "/");
    let symbols = || subject.bytes().map(security::Symbol::Byte).collect::<Vec<_>>();
    let permissions = &caller.permissions;
    permissions.denies(Action::Consume, ResourceKind::Subject, subject.as_bytes())
        || (permissions.is_explicit() && permissions.forbids_subscription(&symbols(), group))
}

/// Ends the poll of a subscription that has ended.
pub(crate) fn end_poll(mailboxes: &Mailboxes, caller: &Caller, rest: &str) -> Result<Record> {
    mailboxes.end_polls(caller, split_priority(rest).0).map(|()| Record::default())
}

/// Encodes a message for a subscriber of version 1.
fn envelope(message: &Message) -> Bytes {
    // The published clients take an envelope with an empty payload for the payload itself.
    if message.payload.is_empty() {
        return Bytes::new();
    }
    let body = json!({
        "msg_id": message.id.to_string(),
        "priority": version_1_name(message.priority),
        "payload": STANDARD.encode(&message.payload),
        "ts": message.created_ms / 1000,
    });
    response(&body).payload()
}
