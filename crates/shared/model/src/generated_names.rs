//! The names of temporary queues and topics. They contain a random token and serve as reply
//! addresses, so knowing one is what lets a responder publish to it (ADR 19).
//!
//! ```text
//! amq.gen-TOKEN          a queue that the server has named
//! _INBOX/amq-gen-TOKEN   the temporary topic of the connection to which that queue is exclusive
//! ```

use bytes::Bytes;

use crate::subject::Subject;

/// The start of a generated queue name. Clients cannot declare such a name.
pub const QUEUE_PREFIX: &str = "amq.gen-";
const TOPIC_PREFIX: &str = "_INBOX/amq-gen-";

/// Returns `true` if the server has generated the name of a queue.
pub fn is_generated_queue(name: &[u8]) -> bool {
    name.starts_with(QUEUE_PREFIX.as_bytes())
}

/// Returns `true` if a subject is that of a temporary topic.
pub fn is_temporary_topic(subject: &Subject) -> bool {
    subject.as_bytes().starts_with(TOPIC_PREFIX.as_bytes())
}

/// Returns the routing key of the temporary topic that belongs to a generated queue.
pub fn topic_key_of_queue(queue: &str) -> String {
    debug_assert!(is_generated_queue(queue.as_bytes()), "only such a name has a random token");
    queue.replacen(QUEUE_PREFIX, TOPIC_PREFIX, 1).replacen('/', ".", 1)
}

/// Returns the queue to which a temporary topic belongs, or `None` for any other subject.
pub fn queue_of_topic(subject: &Subject) -> Option<Bytes> {
    let token = subject.as_bytes().strip_prefix(TOPIC_PREFIX.as_bytes())?;
    Some([QUEUE_PREFIX.as_bytes(), token].concat().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render;

    #[test]
    fn temporary_topic_is_an_inbox_that_names_its_queue() {
        let key = topic_key_of_queue("amq.gen-a_-b");
        let topic = render::amqp::parse(key.as_bytes()).unwrap();
        assert!(topic.is_inbox() && is_temporary_topic(&topic));
        assert_eq!(queue_of_topic(&topic).unwrap(), "amq.gen-a_-b");
    }
}
