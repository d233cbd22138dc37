//! Carries the reply address of a request to the other server, and the replies back (ADR 112).
//!
//! ```text
//! requester's server                                responder's server
//! replaces the address with a token  -- request ->  gives the request a subject with the token
//! publishes to the token's address   <-- reply  --  stores the replies to that subject
//! ```
//!
//! Both directions work alike. The token has the whole address, so neither server keeps any state per
//! request, and a reply can follow after an outage or a restart. A requester with an inbox expects
//! responders that have no grant, so these get an inbox too. No stream stores an inbox, so a *relay*
//! task publishes those replies again on the subject that is stored.

mod token;

use std::sync::Mutex;

use broker_api::{
    AckLevel, Notice, Publish, Request, RequestError, SYNC_SERVICE, SessionRequest, Subscribe,
};
use model::filter::Filter;
use model::generated_names::is_generated_queue;
use model::log_throttle::LogThrottle;
use model::record::{Address, Exchange, Record};
use security::TenantName;
use serde::{Deserialize, Serialize};
use service::task::default_partition;
use service::{LocalClient, LocalEvent, ServiceContext, now_ms};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::token::{Key, Target};
pub(super) use self::token::{is_reply, reply_filter};
use super::frame::{Entry, reply_token};
use crate::error::CopyError;
use crate::requests::{Stored, lock};

/// The size of the replies that can wait for the relay, in bytes.
const RELAY_BYTES_MAX: usize = 8 << 20;

static WARNINGS: LogThrottle = LogThrottle::new(10);

fn warn(text: std::fmt::Arguments<'_>) {
    if let Some(suppressed) = WARNINGS.admit(now_ms()) {
        tracing::warn!(suppressed, "{text}");
    }
}

/// Returns `true` if a record has a reply address.
#[inline]
pub(super) fn is_request(record: &Record) -> bool {
    record.properties.as_ref().is_some_and(|properties| properties.reply_to.is_some())
}

/// The use that a server has made of requests. Until the first one, it has nothing to store or to run.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct Usage {
    key: Option<Key>,
    /// `true` once a request has gone to the other server.
    pub(super) has_sent: bool,
    /// `true` once a request has come from there.
    pub(super) has_received: bool,
    /// `true` while the bookmark lacks a change.
    #[serde(skip)]
    is_unsaved: bool,
}

/// Replaces the reply addresses of the requests for one site, or of one site, with tokens.
#[derive(Debug)]
pub(super) struct Sealer<'a> {
    key: Key,
    site: &'a str,
}

impl Sealer<'_> {
    pub(super) fn seal(&self, record: &mut Record) {
        let Some(properties) = &mut record.properties else { return };
        let Some(address) = properties.reply_to.take() else { return };

        let target = Target { address, correlation: properties.correlation.clone() };
        properties.reply_to = self.key.seal(self.site, &target).map(Address::shared);
        if properties.reply_to.is_none() {
            warn(format_args!("a request crosses without its reply address, which is too long"));
        }
    }
}

/// The outcome of [`Replies::deliver`] for one reply: the reason if it was dropped.
pub(super) type Delivered = Result<(), String>;

/// A number of dropped replies, with the reason of the last one.
#[derive(Debug, Default)]
pub(super) struct Dropped {
    pub(super) count: u64,
    pub(super) reason: String,
}

/// The requests and replies of a site, or of all sites of one tenant of a hub.
#[derive(Debug)]
pub(super) struct Replies {
    context: ServiceContext,
    tenant: TenantName,
    /// The key of the bookmark. A server can be a site and a hub at once.
    bookmark: &'static str,
    /// The subjects to which a site publishes replies. A hub has no list, because it publishes them
    /// with the permissions of each site.
    allowed: Option<Vec<Filter>>,
    usage: watch::Sender<Usage>,
    /// Held while the usage changes.
    changing: tokio::sync::Mutex<()>,
    relay: Mutex<Option<JoinHandle<()>>>,
    dropped: Mutex<Dropped>,
}

impl Replies {
    pub(super) fn new(
        context: &ServiceContext,
        tenant: &TenantName,
        bookmark: &'static str,
        allowed: Option<Vec<Filter>>,
    ) -> Self {
        Self {
            context: context.clone(),
            tenant: tenant.clone(),
            bookmark,
            allowed,
            usage: watch::Sender::default(),
            changing: tokio::sync::Mutex::default(),
            relay: Mutex::default(),
            dropped: Mutex::default(),
        }
    }

    /// Reads the stored usage, and receives the replies to the requests from before the start.
    pub(super) async fn load(&self, client: &LocalClient) -> Result<(), CopyError> {
        let usage = self.read(client).await?.value;
        self.usage.send_replace(usage);
        match usage.key {
            Some(key) if usage.has_received => self.start_relay(key),
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn usage(&self) -> Usage {
        *self.usage.borrow()
    }

    /// Completes once a request has gone to the other server.
    pub(super) async fn first_sent(&self) {
        // The sender is a field, so the wait cannot fail.
        let _ = self.usage.subscribe().wait_for(|usage| usage.has_sent).await.is_ok();
    }

    async fn read(&self, client: &LocalClient) -> Result<Stored<Usage>, CopyError> {
        Stored::read(client, default_partition(), self.bookmark.into()).await
    }

    /// Sets a flag of the usage, and returns the key, which the first call creates.
    async fn note(
        &self,
        client: &LocalClient,
        flag: fn(&mut Usage) -> &mut bool,
    ) -> Result<Key, CopyError> {
        let _changing = self.changing.lock().await;
        let mut usage = self.usage();
        let was_set = std::mem::replace(flag(&mut usage), true);
        let key = usage.key.map_or_else(Key::generate, Ok)?;
        if was_set && !usage.is_unsaved {
            return Ok(key);
        }

        // The task can be canceled during the write, which must not leave another key in the bookmark.
        usage.key = Some(key);
        self.usage.send_replace(Usage { is_unsaved: true, ..usage });

        // A failure must not stop the uploads, which are the way to free a full disk.
        match async { self.read(client).await?.save(client, usage).await }.await {
            Ok(()) => self.usage.send_modify(|usage| usage.is_unsaved = false),
            Err(error) => warn(format_args!(
                "failed to store the key for replies, so a restart can drop some replies: {error}"
            )),
        }
        Ok(key)
    }

    /// Prepares for sending requests. `client` has all permissions.
    pub(super) async fn sealer<'a>(
        &self,
        client: &LocalClient,
        site: &'a str,
    ) -> Result<Sealer<'a>, CopyError> {
        Ok(Sealer { key: self.note(client, |usage| &mut usage.has_sent).await?, site })
    }

    /// Replaces the tokens of received requests with reply subjects of this server. Returns `true` if
    /// there are any. The caller must then make a stream capture the [`reply_filter`].
    pub(super) async fn accept(
        &self,
        client: &LocalClient,
        site: &str,
        entries: &mut [Entry],
    ) -> Result<bool, CopyError> {
        if !entries.iter().any(|(_, record)| is_request(record)) {
            return Ok(false);
        }
        let key = self.note(client, |usage| &mut usage.has_received).await?;
        self.start_relay(key)?;

        let all = entries.iter_mut().filter_map(|(_, record)| record.properties.as_deref_mut());
        for properties in all {
            let subject = reply_token(properties).and_then(|token| key.reply_subject(site, token));
            properties.reply_to = subject.map(Address::shared);
        }
        Ok(true)
    }

    /// Publishes replies from the other server to their requesters, with the permissions of `client`.
    /// A reply that cannot be published is dropped, so that no requester can stop the transfer. Only
    /// a temporary failure of the server is an error.
    pub(super) async fn deliver(
        &self,
        client: &LocalClient,
        site: &str,
        replies: Vec<Entry>,
    ) -> Result<Vec<Delivered>, CopyError> {
        let key = self.usage().key;
        let mut sent = Vec::with_capacity(replies.len());
        for (subject, mut record) in replies {
            let target = key.and_then(|key| key.open(site, &subject));
            sent.push(self.check_target(target).map(|Target { address, correlation }| {
                if correlation.is_some() {
                    record.properties_mut().correlation = correlation;
                }
                (client.send(stored_publish(address.clone(), record)), address)
            }));
            tokio::task::consume_budget().await;
        }

        let mut outcomes = Vec::with_capacity(sent.len());
        for reply in sent {
            let outcome = match reply {
                Err(reason) => Err(reason),
                Ok((published, address)) => match published.await {
                    Ok(_) => Ok(()),
                    Err(error) if is_temporary(&error) => {
                        return Err(CopyError::of("publish a reply")(error));
                    }
                    Err(error) => Err(describe_refusal(&address, &error)),
                },
            };
            if let Err(reason) = &outcome {
                warn(format_args!("site {site}: {reason}"));
                let mut dropped = lock(&self.dropped);
                dropped.count += 1;
                dropped.reason.clone_from(reason);
            }
            outcomes.push(outcome);
        }
        Ok(outcomes)
    }

    /// Returns the replies that [`Self::deliver`] has dropped since the last call.
    pub(super) fn take_dropped(&self) -> Dropped {
        std::mem::take(&mut *lock(&self.dropped))
    }

    /// Returns the target of a reply, or the reason why the reply is dropped.
    ///
    /// The responder does not see the real address, so its permissions cannot protect that. Without this
    /// check, a client of a site could have a reply published wherever it likes. The list takes the place of
    /// the grants of a local responder. The broker has checked the requester's deny rules with the request.
    fn check_target(&self, target: Option<Target>) -> Result<Target, String> {
        let target = target.ok_or("a reply was dropped, because it belongs to no request")?;
        let Some(allowed) = &self.allowed else { return Ok(target) };

        let is_allowed = match &target.address {
            Address::Subject(exchange, subject) => {
                let is_listed = allowed.iter().any(|filter| filter.matches(subject));
                exchange.is_shared() && (is_listed || subject.is_inbox())
            }
            Address::Queue(name) => is_generated_queue(name),
        };
        if is_allowed {
            return Ok(target);
        }

        let reason = match target.address {
            Address::Subject(..) => {
                "sync.replies does not list it; add the subject there, or request the reply in an inbox"
            }
            Address::Queue(_) => {
                "the queue has a fixed name; let the server name it, or use direct reply-to"
            }
        };
        let address = describe_address(&target.address);
        Err(format!("a reply to the {address:.200} was dropped, because {reason}"))
    }

    /// Starts the relay, unless it runs.
    fn start_relay(&self, key: Key) -> Result<(), CopyError> {
        let mut task = lock(&self.relay);
        if task.as_ref().is_some_and(|task| !task.is_finished()) {
            return Ok(());
        }
        let client = self.context.connect_privileged(&self.tenant, SYNC_SERVICE);
        let client = client.ok_or(CopyError::TargetDeleted)?;
        client.set_event_buffer(RELAY_BYTES_MAX);

        // The broker executes this before any later request, so the subscription misses no reply.
        let subscribe = Subscribe::live(0, Exchange::SHARED, key.inbox_filter()?);
        let subscribed = client.send(Request::Session(SessionRequest::Subscribe(subscribe)));
        *task = Some(self.context.spawn(async move {
            match subscribed.await {
                Ok(_) => relay(&client, key).await,
                Err(error) => warn(format_args!("failed to subscribe to the replies: {error}")),
            }
        }));
        Ok(())
    }

    /// Ends the relay, whose client would delay the removal of a deleted tenant.
    pub(super) fn stop(&self) {
        if let Some(task) = lock(&self.relay).take() {
            task.abort();
        }
    }
}

impl Drop for Replies {
    fn drop(&mut self) {
        self.stop();
    }
}

fn stored_publish(to: Address, record: Record) -> Request {
    Request::Publish(Publish { ack_level: AckLevel::Stored, ..Publish::new(to, record) })
}

fn is_temporary(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::ResourceExhausted
            | RequestError::StorageUnavailable
            | RequestError::ShardUnavailable
            | RequestError::UnknownOutcome
    )
}

fn describe_address(address: &Address) -> String {
    match address {
        Address::Subject(_, subject) => format!("subject {subject}"),
        Address::Queue(name) => format!("queue {}", String::from_utf8_lossy(name)),
    }
}

fn describe_refusal(address: &Address, error: &RequestError) -> String {
    let destination = describe_address(address);
    let remedy = if *error == RequestError::PermissionDenied {
        "; allow the site's user to publish there, or request the reply in an inbox"
    } else {
        ""
    };
    format!("a reply to the {destination:.200} was dropped: {error}{remedy}")
}

/// Publishes the replies to this server's inboxes again on their stored subjects, until the broker
/// closes the client. The broker counts those that it drops or rejects.
async fn relay(client: &LocalClient, key: Key) {
    loop {
        // The replies that have arrived together share a write.
        let first = client.next().await;
        let mut sent = Vec::new();
        for event in
            std::iter::once(first).chain(std::iter::from_fn(|| client.try_next()).take(255))
        {
            if let LocalEvent::Delivery(delivery) = &event
                && let Some(inbox) = delivery.message.subject()
                && let Some(subject) = key.stored_subject(inbox)
            {
                let mut record = delivery.message.record.clone();
                record.properties_mut().forwarded = None;
                sent.push(client.send(stored_publish(Address::shared(subject), record)));
            } else if let LocalEvent::Dropped(count) = event {
                warn(format_args!("{count} replies were dropped, because they came too fast"));
            } else if matches!(event, LocalEvent::Notice(Notice::Kicked | Notice::BrokerClosed)) {
                return;
            }
        }

        for published in sent {
            if let Err(error) = published.await {
                warn(format_args!("failed to store a reply for the other server: {error}"));
            }
        }
        tokio::task::yield_now().await;
    }
}
