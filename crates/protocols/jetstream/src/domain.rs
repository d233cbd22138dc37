//! JetStream domains: the subjects under which clients of other servers reach this server's API.
//!
//! ```text
//! $JS.<domain>.API.STREAM.INFO.S    stands for   $JS.API.STREAM.INFO.S
//! $JS.<domain>.API.$KV.bucket.key   stands for   $KV.bucket.key
//! ```

use broker_api::Node;
use bytes::Bytes;

/// The subjects below `$JS.<domain>.API` that a server with this domain serves.
const SERVED: [&str; 6] = ["INFO", "STREAM.>", "CONSUMER.>", "DIRECT.>", "$KV.>", "$OBJ.>"];

/// Returns the part of a subject after `$JS.<own domain>.API.`.
pub(crate) fn in_own_domain<'a>(subject: &'a [u8], node: &Node) -> Option<&'a [u8]> {
    if !node.stream_api {
        return None;
    }
    let domain = node.domain.as_ref()?;
    subject.strip_prefix(b"$JS.")?.strip_prefix(domain.as_bytes())?.strip_prefix(b".API.")
}

/// Returns the subject of a key-value or object store that a subject in the server's own domain
/// stands for. The message is then an ordinary publish to that subject.
pub fn domain_alias(subject: &Bytes, node: &Node) -> Option<Bytes> {
    let rest = in_own_domain(subject, node)?;
    (rest.starts_with(b"$KV.") || rest.starts_with(b"$OBJ.")).then(|| subject.slice_ref(rest))
}

/// Returns the subjects for which a server with this domain needs the messages of its peers.
pub fn domain_interest(domain: &str) -> Vec<String> {
    SERVED.iter().map(|subject| format!("$JS.{domain}.API.{subject}")).collect()
}

/// Returns `true` if the server itself handles the messages for a subject.
pub(crate) fn is_local(subject: &[u8], node: &Node) -> bool {
    const SHORT_ACK_TOKENS: usize = 7;
    const SHORT_FC_TOKENS: usize = 3;

    if !node.stream_api {
        return false;
    }
    let Some(rest) = subject.strip_prefix(b"$JS.") else { return false };

    // The subjects of acknowledgements and flow control have a short form, and a long one that
    // starts with the domain or `_`.
    let is_own = |tokens: &[u8], short_form_tokens: usize| {
        let domain = node.domain.as_deref().unwrap_or("_").as_bytes();
        memchr::memchr_iter(b'.', tokens).count() < short_form_tokens
            || tokens.split(|byte| *byte == b'.').next() == Some(domain)
    };
    rest.starts_with(b"API.")
        || rest.strip_prefix(b"ACK.").is_some_and(|tokens| is_own(tokens, SHORT_ACK_TOKENS))
        || rest.strip_prefix(b"FC.").is_some_and(|tokens| is_own(tokens, SHORT_FC_TOKENS))
        || in_own_domain(subject, node).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_subjects_of_the_own_domain_are_local() {
        let node = Node { domain: Some("hub".to_owned()), ..Node::default() };
        let cases = [
            ("$JS.API.INFO", true),
            ("$JS.hub.API.INFO", true),
            ("$JS.hubs.API.INFO", false),
            ("$JS.ACK.S.C.1.2.3.4.5", true),
            ("$JS.ACK.hub.hash.S.C.1.2.3.4.5", true),
            ("$JS.ACK.edge.hash.S.C.1.2.3.4.5", false),
            ("$JS.FC.S.C.1", true),
            ("$JS.FC._.hash.S.C.1", false),
        ];
        for (subject, expected) in cases {
            assert_eq!(is_local(subject.as_bytes(), &node), expected, "{subject}");
        }
        assert_eq!(domain_alias(&"$JS.hub.API.$KV.b.k".into(), &node).unwrap(), "$KV.b.k");
        assert!(!is_local(b"$JS.API.INFO", &Node { stream_api: false, ..node }));
    }
}
