//! The tokens that stand for reply addresses on the other server, and the subjects that contain them.
//!
//! ```text
//! token   = ('i' for an inbox or a queue | 's' for another subject) base64url([tag: 16 bytes] target)
//! target  = [0 for a queue, 1 for a subject: u8][exchange: short][correlation: short][name: ..]
//! short   = [length: u8][..]
//! subject = _sync/reply/SITE/TOKEN
//! inbox   = _INBOX/ID/SITE/TOKEN/TAG
//! ```
//!
//! A tag is a truncated HMAC-SHA256 (RFC 2104). The requester's server signs the token, so a reply can
//! only go to an address that a request for this site has named. The responder's server signs the
//! inbox, because everybody can publish to an inbox.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use model::filter::Filter;
use model::record::{Address, Exchange};
use model::subject::Subject;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use crate::error::CopyError;

/// The start of the subjects on which replies wait for their transfer.
const PREFIX: &str = "_sync/reply/";
/// Maximum length of a token in bytes. Its inbox must fit in a control line of NATS.
const TOKEN_BYTES_MAX: usize = 2_048;
const TAG_BYTES: usize = 16;
/// The first letters of a token.
const FOR_INBOX: char = 'i';
const FOR_SUBJECT: char = 's';
/// The first bytes of a target.
const QUEUE: u8 = 0;
const SUBJECT: u8 = 1;

/// Returns the filter for the replies to or from a site, or for those of all sites with `+`.
pub(in crate::sync) fn reply_filter(site: &str) -> Result<Filter, CopyError> {
    Filter::mqtt(&format!("{PREFIX}{site}/+").into()).map_err(CopyError::other)
}

/// Returns `true` for the subject of a reply that waits for its transfer.
#[inline]
pub(in crate::sync) fn is_reply(subject: &Subject) -> bool {
    subject.as_bytes().starts_with(PREFIX.as_bytes())
}

/// The destination of the replies to one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) address: Address,
    /// The correlation data of the request, which a NATS responder does not repeat.
    pub(super) correlation: Option<Bytes>,
}

impl Target {
    /// Returns `None` if the name of the exchange is too long.
    fn encode(&self) -> Option<Vec<u8>> {
        let (kind, exchange, name) = match &self.address {
            Address::Queue(name) => (QUEUE, "", &name[..]),
            Address::Subject(exchange, subject) => {
                (SUBJECT, exchange.name().unwrap_or_default(), subject.as_bytes())
            }
        };
        // Longer correlation data still crosses with the request, and its responder must repeat it.
        let correlation = self.correlation.as_deref().filter(|data| data.len() <= u8::MAX.into());

        let mut encoded = vec![kind];
        for short in [exchange.as_bytes(), correlation.unwrap_or_default()] {
            encoded.push(u8::try_from(short.len()).ok()?);
            encoded.extend_from_slice(short);
        }
        encoded.extend_from_slice(name);
        Some(encoded)
    }

    fn decode(encoded: &[u8]) -> Option<Self> {
        fn split_short(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
            let (length, rest) = bytes.split_first()?;
            rest.split_at_checked((*length).into())
        }
        let (kind, rest) = encoded.split_first()?;
        let (exchange, rest) = split_short(rest)?;
        let (correlation, name) = split_short(rest)?;

        let name = Bytes::copy_from_slice(name);
        let address = match (*kind, str::from_utf8(exchange).ok()?) {
            (QUEUE, _) => Address::Queue(name),
            (_, "") => Address::shared(Subject::from_canonical(name).ok()?),
            (_, exchange) => {
                Address::Subject(Exchange::named(exchange), Subject::from_canonical(name).ok()?)
            }
        };
        let correlation = (!correlation.is_empty()).then(|| Bytes::copy_from_slice(correlation));
        Some(Self { address, correlation })
    }
}

/// The secret with which a server signs its tokens and inboxes.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct Key([u8; 32]);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    pub(super) fn generate() -> Result<Self, CopyError> {
        let mut secret = [0; 32];
        getrandom::fill(&mut secret).map_err(CopyError::other)?;
        Ok(Self(secret))
    }

    /// Signs `data`. Neither a purpose nor the name of a site has a slash.
    fn mac(&self, purpose: &str, site: &str, data: &[u8]) -> Hmac<Sha256> {
        let mut mac =
            Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC accepts keys of any length");
        mac.update(format!("{purpose}/{site}/").as_bytes());
        mac.update(data);
        mac
    }

    fn tag(&self, purpose: &str, site: &str, data: &[u8]) -> Vec<u8> {
        self.mac(purpose, site, data).finalize().into_bytes()[..TAG_BYTES].to_vec()
    }

    fn has_signed(&self, purpose: &str, site: &str, data: &[u8], tag: &[u8]) -> bool {
        tag.len() == TAG_BYTES && self.mac(purpose, site, data).verify_truncated_left(tag).is_ok()
    }

    /// Returns the token for a request to or from a site, or `None` if its address is too long.
    pub(super) fn seal(&self, site: &str, target: &Target) -> Option<Subject> {
        let needs_no_grant = match &target.address {
            Address::Subject(_, subject) => subject.is_inbox(),
            Address::Queue(_) => true,
        };
        let letter = if needs_no_grant { FOR_INBOX } else { FOR_SUBJECT };

        let encoded = target.encode()?;
        let signed = [self.tag("token", site, &encoded), encoded].concat();
        let token = format!("{letter}{}", BASE64.encode(signed));
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        Subject::from_canonical(token.into()).ok()
    }

    /// Returns the target of the token in the subject of a reply, if this key has signed it for the site.
    pub(super) fn open(&self, site: &str, reply: &Subject) -> Option<Target> {
        let (_letter, text) = reply.tokens().last()?.split_first()?;
        let signed = BASE64.decode(text).ok()?;
        let (tag, encoded) = signed.split_at_checked(TAG_BYTES)?;
        if self.has_signed("token", site, encoded, tag) { Target::decode(encoded) } else { None }
    }

    /// Returns the reply subject that a responder gets for a token of the other server, or `None` if
    /// the token is malformed. It is always below this server's inbox or below the site's replies.
    pub(super) fn reply_subject(&self, site: &str, token: &Subject) -> Option<Subject> {
        let token = str::from_utf8(token.as_bytes()).ok()?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=TOKEN_BYTES_MAX).contains(&token.len()) || !token.bytes().all(is_plain) {
            return None;
        }

        let name = if token.starts_with(FOR_INBOX) {
            let tag = BASE64.encode(self.tag("inbox", site, token.as_bytes()));
            format!("{}/{site}/{token}/{tag}", self.inbox())
        } else {
            format!("{PREFIX}{site}/{token}")
        };
        Subject::from_canonical(name.into()).ok()
    }

    fn inbox(&self) -> String {
        format!("_INBOX/{}", BASE64.encode(self.tag("id", "", &[])))
    }

    /// Returns the filter for all inboxes of [`Self::reply_subject`].
    pub(super) fn inbox_filter(&self) -> Result<Filter, CopyError> {
        Filter::mqtt(&format!("{}/+/+/+", self.inbox()).into()).map_err(CopyError::other)
    }

    /// Returns the subject on which a reply to an inbox is stored, if this key has signed the inbox.
    pub(super) fn stored_subject(&self, inbox: &Subject) -> Option<Subject> {
        let mut levels = str::from_utf8(inbox.as_bytes()).ok()?.split('/').skip(2);
        let site = levels.next()?;
        let token = levels.next()?;
        let tag = BASE64.decode(levels.next()?).ok()?;
        if !self.has_signed("inbox", site, token.as_bytes(), &tag) {
            return None;
        }
        Subject::from_canonical(format!("{PREFIX}{site}/{token}").into()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTER: Key = Key([1; 32]);
    const RESPONDER: Key = Key([2; 32]);

    fn subject(text: &str) -> Subject {
        Subject::from_canonical(text.to_owned().into()).unwrap()
    }

    fn target(address: Address) -> Target {
        Target { address, correlation: Some(vec![0, 255].into()) }
    }

    fn reply_subject(target: &Target) -> Subject {
        RESPONDER.reply_subject("s1", &REQUESTER.seal("s1", target).unwrap()).unwrap()
    }

    #[test]
    fn reply_finds_each_kind_of_address() {
        for (address, gets_inbox) in [
            (Address::shared(subject("replies/a")), false),
            (Address::Subject(Exchange::named("mqtt"), subject("$own/a")), false),
            (Address::shared(subject("_INBOX/a")), true),
            (Address::Queue("amq.gen-1".into()), true),
        ] {
            let target = target(address);
            let mut reply = reply_subject(&target);
            assert_eq!(RESPONDER.inbox_filter().unwrap().matches(&reply), gets_inbox);
            if gets_inbox {
                reply = RESPONDER.stored_subject(&reply).unwrap();
            }

            assert!(is_reply(&reply) && reply_filter("s1").unwrap().matches(&reply));
            assert_eq!(REQUESTER.open("s1", &reply), Some(target));
        }
    }

    #[test]
    fn token_is_valid_only_for_its_site_its_key_and_its_text() {
        let reply = reply_subject(&target(Address::shared(subject("replies/a"))));
        assert_eq!(REQUESTER.open("s2", &reply), None);
        assert_eq!(RESPONDER.open("s1", &reply), None);

        let text = reply.to_string();
        for at in "_sync/reply/s1/s".len()..text.len() {
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            let changed = [&text[..at], other, &text[at + 1..]].concat();
            assert_eq!(REQUESTER.open("s1", &subject(&changed)), None);
            assert_eq!(REQUESTER.open("s1", &subject(&text[..at])), None);
        }
    }

    #[test]
    fn inbox_cannot_be_changed_to_that_of_another_site() {
        let inbox = reply_subject(&target(Address::shared(subject("_INBOX/a")))).to_string();

        assert_eq!(RESPONDER.stored_subject(&subject(&inbox.replace("/s1/", "/s2/"))), None);
    }

    #[test]
    fn other_server_cannot_name_a_subject_in_place_of_a_token() {
        for token in ["commands/s2/open", "$SYS", "a.b", &"a".repeat(TOKEN_BYTES_MAX + 1)] {
            assert_eq!(RESPONDER.reply_subject("s1", &subject(token)), None);
        }
    }

    #[test]
    fn long_correlation_data_is_left_out_and_a_long_address_has_no_token() {
        let address = Address::shared(subject("a"));
        let long = Target { address, correlation: Some(vec![1; 256].into()) };
        assert_eq!(REQUESTER.open("s1", &reply_subject(&long)).unwrap().correlation, None);

        let address = Address::shared(subject(&"a".repeat(TOKEN_BYTES_MAX)));
        assert_eq!(REQUESTER.seal("s1", &target(address)), None);
    }
}
