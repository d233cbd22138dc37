//! Converts the messages that cross from one tenant to another (ADR 130).
//!
//! Only what a NATS subscriber would see crosses: the subject, the headers and the payload.

use std::sync::Arc;

use broker_api::{Message, Node, Now, Publish, detached_address};
use bytes::{Bytes, BytesMut};
use jetstream::{ErrorCode, PublishHeaders, without_headers};
use model::filter::{Filter, FilterToken, WildcardScope};
use model::record::{Address, Exchange, Record};
use model::render;
use model::subject::{INBOX, Subject};
use nats_codec::headers;

use crate::field_map::REQUEST_INFO;
use crate::{Nats, field_map, publish};

/// Converts the messages of one import.
#[derive(Debug)]
pub struct Converter {
    node: Arc<Node>,
    private: Exchange,
    /// The end of the header block of a request.
    request_info: String,
}

impl Converter {
    /// Creates the converter for an import of this account.
    pub fn new(node: Arc<Node>, account: &str) -> Self {
        // The name of a tenant has no control characters.
        let account = account.replace('\\', "\\\\").replace('"', "\\\"");
        let request_info = format!("{REQUEST_INFO}: {{\"acc\":\"{account}\"}}\r\n\r\n");
        Self { node, private: Nats::default().private, request_info }
    }

    /// Returns the settings of the server.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the subscriptions that get all messages of a filter.
    pub fn subscriptions(&self, filter: &Filter) -> Vec<(Exchange, Filter)> {
        let shared = (Exchange::SHARED, filter.clone().with_scope(WildcardScope::Inboxes));
        let private = (self.private.clone(), filter.clone().with_scope(WildcardScope::All));
        match filter.tokens().next() {
            Some(FilterToken::Literal([b'$', ..])) => vec![private],
            Some(FilterToken::Literal(_)) => vec![shared],
            Some(_) | None => vec![shared, private],
        }
    }

    /// Returns the address for the responses to a message. Unless that is an inbox, it is the
    /// message's alias, to which the permissions of the requester apply.
    pub fn response_address(&self, message: &Message) -> Option<Address> {
        let properties = message.record.properties.as_deref()?;
        let reply_to = properties.reply_to.as_ref()?;
        let is_plain = properties.correlation.is_none() || field_map::is_from_nats(&message.record);
        let is_inbox = matches!(reply_to, Address::Subject(exchange, subject)
            if exchange.is_shared() && subject.as_bytes().starts_with(INBOX));

        let needs_alias = !is_inbox || !is_plain;
        if needs_alias && let Some(alias) = message.reply_alias.get() {
            return Some(detached_address(&Address::Subject(Exchange::SHARED, alias.clone())));
        }
        Some(detached_address(reply_to))
    }

    /// Returns the copy of a message of a stream. As in nats-server, it keeps its reply subject.
    pub fn stream_message(&self, message: &Message, subject: Subject, now: Now) -> Publish {
        let mut publish = self.copy(message, &field_map::block(message, now.unix_ms), subject, now);
        let reply_to = message.record.properties.as_ref().and_then(|it| it.reply_to.as_ref());
        let is_subject = |to: &&Address| {
            matches!(to, Address::Subject(exchange, _)
                if exchange.is_shared() || *exchange == self.private)
        };
        let properties = publish.record.properties_mut();
        properties.reply_to = reply_to.filter(is_subject).cloned();
        properties.is_imported = true;
        publish
    }

    /// Returns the copy of a request without its reply subject, and the error with which a capturing
    /// stream answers it if its headers are invalid.
    pub fn request(
        &self,
        message: &Message,
        subject: Subject,
        now: Now,
    ) -> (Publish, Option<&'static ErrorCode>) {
        let block = self.with_request_info(&field_map::block(message, now.unix_ms));
        let mut publish = self.copy(message, &block, subject.clone(), now);

        let properties = publish.record.properties.as_ref();
        let expires_at_ms = properties.and_then(|properties| properties.expires_at_ms);
        let ttl_ms = expires_at_ms.map(|at| at.saturating_sub(now.unix_ms));
        let PublishHeaders { write, invalid, .. } = PublishHeaders::parse(&block, &subject, ttl_ms);
        publish.extras = broker_api::BoxedExtras::of_write(write);

        // The copy has lost `REQUEST_INFO`, like the block of any publisher.
        field_map::set_trusted_block(&mut publish.record, block);
        (publish, invalid)
    }

    /// Returns the copy of a response, without its reply subject.
    pub fn response(&self, message: &Message, now: Now) -> Record {
        self.record(&field_map::block(message, now.unix_ms), message.record.payload(), now)
    }

    /// Returns the status 503 for a request to this address.
    pub fn no_responders(&self, to: &Address, now: Now) -> Record {
        let name = match to {
            Address::Subject(_, subject) => render::nats::to_bytes(subject),
            Address::Queue(_) => Bytes::new(),
        };
        self.record(&headers::no_responders(&name), Bytes::new(), now)
    }

    fn record(&self, block: &Bytes, payload: Bytes, now: Now) -> Record {
        publish::record(Some(block), payload, None, &self.node.limits, now)
    }

    fn copy(&self, message: &Message, block: &Bytes, subject: Subject, now: Now) -> Publish {
        let mut record = self.record(block, message.record.payload(), now);
        if message.record.properties.as_ref().is_some_and(|it| it.unescaped_wildcards) {
            record.properties_mut().unescaped_wildcards = true;
        }
        let exchange = publish::exchange_of(&subject, &self.private);
        Publish::new(Address::Subject(exchange, subject), record)
    }

    /// Adds the header that names the importer. Services trust it, so the requester's own is removed.
    fn with_request_info(&self, block: &Bytes) -> Bytes {
        let mut kept = without_headers(&field_map::without_request_info(block), |_| false);
        if !kept.starts_with(b"NATS/1.0") || !kept.ends_with(b"\r\n") {
            kept = BytesMut::from(&b"NATS/1.0\r\n"[..]);
        }
        kept.extend_from_slice(self.request_info.as_bytes());
        kept.freeze()
    }
}
