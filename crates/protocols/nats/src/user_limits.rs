//! The restrictions of a NATS user JWT that depend on the state of a connection (ADR 129).
//!
//! The broker authorizes all requests. A session knows in addition which reply subjects its client
//! has received, and the subjects that never reach the broker: those of acknowledgements, and those
//! with the prefix of a JetStream domain.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::{Authenticated, Node, Now, Peer};
use bytes::Bytes;
use hashbrown::HashMap;
use model::budget::heap_bytes;
use model::render;
use model::subject::Subject;
use security::{AccessPolicy, Action, Identity, Permissions, ResourceKind, ResponsePermission};

/// Maximum memory of the requests that one connection can still answer. Beyond it, the oldest ones
/// are forgotten.
const OPEN_REQUEST_BYTES_MAX: usize = 8 << 20;
/// The memory of such a request without its reply subject.
const OPEN_REQUEST_BYTES: usize = 192;

/// The state of a connection whose user has a JWT.
#[derive(Debug)]
pub struct UserLimits {
    identity: Identity,
    /// The permissions of the JWT. They are compiled for the first subject that is checked.
    permissions: Option<Box<Permissions>>,
    requests: OpenRequests,
}

impl UserLimits {
    /// Returns the state for a login with a JWT, and lowers the limits in the connection's
    /// [`Peer`]. Returns `None` for a login without a NATS user JWT.
    pub fn of_login(login: &Authenticated, peer: &mut Peer) -> Option<Box<Self>> {
        let identity = &login.login.as_ref()?.identity;
        let user = identity.account_user.as_ref()?;

        let server = peer.node.clone();
        let lower = |server_limit: usize, user_limit: Option<u64>| {
            let user_limit = user_limit.and_then(|limit| usize::try_from(limit).ok());
            server_limit.min(user_limit.unwrap_or(usize::MAX))
        };
        let mut limits = server.limits;
        limits.max_payload_bytes = lower(limits.max_payload_bytes, user.max_payload_bytes);
        limits.max_subscriptions = lower(limits.max_subscriptions, user.max_subscriptions);

        // An account without the stream API needs no limits, because the broker rejects its calls.
        // The entry of such an account lists its own tenant in `disabled_tenants`.
        let account_limits = server.stream_limits.tenants.get(&identity.tenant);
        let account_limits = account_limits.filter(|limits| limits.disabled_tenants.is_empty());
        // The connection gets its own copy of the server's settings only if they differ.
        if limits != server.limits || account_limits.is_some() {
            let stream_limits = account_limits.unwrap_or(&server.stream_limits).clone();
            peer.node = Arc::new(Node { limits, stream_limits, ..Node::clone(&server) });
        }

        let identity = identity.clone();
        let requests = OpenRequests::default();
        Some(Box::new(Self { identity, permissions: None, requests }))
    }

    /// Returns `true` if the JWT, its account or its time of day has ended.
    pub fn has_expired(&self, now: Now) -> bool {
        self.identity.expires_ms.is_some_and(|end| end <= now.unix_ms)
    }

    /// Returns `true` if a message with its headers is larger than the JWT allows.
    pub fn is_too_large(&self, message: &nats_codec::Publish) -> bool {
        let size = message.headers.as_ref().map_or(0, Bytes::len) + message.payload.len();
        let limit = self.identity.account_user.as_ref().and_then(|user| user.max_payload_bytes);
        limit.is_some_and(|limit| size as u64 > limit)
    }

    fn responses(&self) -> Option<ResponsePermission> {
        self.identity.account_user.as_ref()?.responses
    }

    /// Returns `true` if the reply subjects of deliveries must be passed to [`Self::on_request`].
    pub fn answers_requests(&self) -> bool {
        self.responses().is_some()
    }

    /// Remembers the reply subject of a message that the client receives.
    pub fn on_request(&mut self, now: Now, reply: &[u8]) {
        if let Some(permission) = self.responses() {
            self.requests.insert(now.unix_ms, reply, permission);
        }
    }

    /// Returns `true` if a message to this subject is a permitted response, and counts it.
    pub fn take_response(&mut self, now: Now, subject: &[u8]) -> bool {
        self.requests.answer(now.unix_ms, subject)
    }

    /// Returns `true` for an acknowledgement or a flow control reply that the JWT does not permit.
    pub fn forbids_acknowledgement(&mut self, now: Now, subject: &[u8]) -> bool {
        if !is_acknowledgement(subject) {
            return false;
        }
        let is_permitted_response = self.take_response(now, subject);
        if is_permitted_response {
            return false;
        }

        let permissions = self.permissions();
        forbids_subject(permissions, subject)
            || without_domain(subject).is_some_and(|short| forbids_subject(permissions, &short))
    }

    /// Returns `true` if the JWT does not permit a leaf node's message for this server's JetStream.
    /// `name` is the subject as it was sent, and `subject` is its parsed form.
    pub fn forbids_leaf_request(&mut self, now: Now, name: &[u8], subject: &Subject) -> bool {
        match is_acknowledgement(name) {
            true => self.forbids_acknowledgement(now, name),
            false => self.permissions().forbids_publishing(subject.as_bytes()),
        }
    }

    fn permissions(&mut self) -> &Permissions {
        let compile = || Box::new(AccessPolicy::default().permissions(&self.identity, b""));
        self.permissions.get_or_insert_with(compile)
    }

    /// Returns the approximate memory in bytes.
    pub fn memory(&self) -> usize {
        /// The memory of a grant, which the broker also holds in its compiled form.
        const GRANT_BYTES: usize = 768;
        let copies = if self.permissions.is_some() { 2 } else { 1 };
        size_of::<Self>()
            + size_of::<Node>()
            + copies * self.identity.grants.len() * GRANT_BYTES
            + self.requests.bytes
    }
}

/// Returns `true` if an acknowledgement subject is invalid or not permitted, or if it belongs to a
/// partition of a stream that is denied.
fn forbids_subject(permissions: &Permissions, name: &[u8]) -> bool {
    let Ok(subject) = render::nats::parse(name) else { return true };
    if permissions.forbids_publishing(subject.as_bytes()) {
        return true;
    }

    let Some(for_stream) = without_partition(name) else { return false };
    render::nats::parse(&for_stream).is_ok_and(|subject| {
        permissions.denies(Action::Publish, ResourceKind::Subject, subject.as_bytes())
    })
}

/// Returns `true` for the subject of an acknowledgement or a flow control reply.
pub(crate) fn is_acknowledgement(subject: &[u8]) -> bool {
    subject.starts_with(b"$JS.ACK.") || subject.starts_with(b"$JS.FC.")
}

/// Returns the short form of an acknowledgement or a flow control reply that names a domain and an
/// account. The client can choose the account freely, so the long form can match the permission for
/// another stream or consumer.
fn without_domain(subject: &[u8]) -> Option<Vec<u8>> {
    let (prefix, short_tokens) =
        if subject.starts_with(b"$JS.ACK.") { (&b"$JS.ACK."[..], 7) } else { (&b"$JS.FC."[..], 3) };
    let tokens = subject.strip_prefix(prefix)?;
    let is_dot = |byte: &u8| *byte == b'.';
    tokens.split(is_dot).nth(short_tokens)?;
    Some([prefix, tokens.splitn(3, is_dot).nth(2)?].concat())
}

/// Returns an acknowledgement or a flow control reply for the partition `S:0` with the name `S`, so
/// that a deny for the stream applies to it.
fn without_partition(subject: &[u8]) -> Option<Vec<u8>> {
    let mut tokens: Vec<_> = subject.splitn(4, |byte| *byte == b'.').collect();
    let stream = *tokens.get(2)?;
    tokens[2] = &stream[..stream.iter().rposition(|byte| *byte == b':')?];
    Some(tokens.join(&b'.'))
}

/// The received requests that can still be answered.
#[derive(Debug, Default)]
struct OpenRequests {
    by_reply: HashMap<Bytes, OpenRequest>,
    /// The reply subjects by the numbers of their requests. The oldest one also expires first.
    by_age: BTreeMap<u64, Bytes>,
    next_number: u64,
    bytes: usize,
}

#[derive(Debug)]
struct OpenRequest {
    number: u64,
    remaining: u64,
    expires_ms: i64,
}

impl OpenRequests {
    /// Adds a request, and forgets the oldest ones that have expired or exceed the memory limit.
    fn insert(&mut self, unix_ms: i64, reply: &[u8], permission: ResponsePermission) {
        self.remove(reply);
        let reply = Bytes::copy_from_slice(reply);
        let number = self.next_number;
        self.next_number += 1;
        self.bytes += OPEN_REQUEST_BYTES + heap_bytes(reply.len());
        let remaining = permission.max_messages.unwrap_or(u64::MAX);
        let expires_ms = permission.ttl_ms.map_or(i64::MAX, |ttl| unix_ms.saturating_add(ttl));
        self.by_age.insert(number, reply.clone());
        self.by_reply.insert(reply, OpenRequest { number, remaining, expires_ms });

        while let Some(oldest) = self.by_age.values().next().cloned()
            && (self.bytes > OPEN_REQUEST_BYTES_MAX
                || self.by_reply.get(&oldest).is_some_and(|open| open.expires_ms < unix_ms))
        {
            self.remove(&oldest);
        }
    }

    /// Counts a response. Returns `true` if its request was still open.
    fn answer(&mut self, unix_ms: i64, subject: &[u8]) -> bool {
        let Some(open) = self.by_reply.get_mut(subject) else { return false };
        let is_in_time = unix_ms <= open.expires_ms;
        open.remaining = open.remaining.saturating_sub(1);
        if open.remaining == 0 || !is_in_time {
            self.remove(subject);
        }
        is_in_time
    }

    fn remove(&mut self, reply: &[u8]) {
        if let Some(open) = self.by_reply.remove(reply) {
            self.by_age.remove(&open.number);
            self.bytes -= OPEN_REQUEST_BYTES + heap_bytes(reply.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_can_be_answered_within_its_count_and_time() {
        let permission = ResponsePermission { max_messages: Some(2), ttl_ms: Some(100) };
        let mut requests = OpenRequests::default();
        requests.insert(0, b"a", permission);
        requests.insert(0, b"b", permission);
        assert_eq!([50, 100, 100].map(|at| requests.answer(at, b"a")), [true, true, false]);
        assert!(!requests.answer(101, b"b") && !requests.answer(0, b"c"));
        assert_eq!(requests.bytes, 0);
    }

    #[test]
    fn oldest_request_is_forgotten_when_the_memory_is_used_up() {
        let mut requests = OpenRequests::default();
        let reply = |number: usize| format!("{number:04000}");
        let count = OPEN_REQUEST_BYTES_MAX / 4000;
        for number in 0..=count {
            requests.insert(0, reply(number).as_bytes(), ResponsePermission::default());
        }
        assert!(requests.bytes <= OPEN_REQUEST_BYTES_MAX);
        assert!(!requests.answer(0, reply(0).as_bytes()));
        assert!(requests.answer(0, reply(count).as_bytes()));
    }
}
