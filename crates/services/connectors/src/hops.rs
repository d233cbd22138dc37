//! Loop prevention: a message passes between one server and one remote topic only once, in either
//! direction.
//!
//! The header `Robust-Hops` lists the passages so far, each as a hash of the server's id, the remote
//! address and the topic.

use model::record::{Header, Record};

pub(crate) const HEADER: &str = "Robust-Hops";
/// Maximum number of passages. It ends a loop whose topic changes in every round.
const HOPS_MAX: usize = 8;

/// The passages between this server and one remote system.
#[derive(Debug)]
pub(crate) struct Hops {
    prefix: String,
}

impl Hops {
    /// `server_id` must stay the same across restarts.
    pub(crate) fn new(server_id: &str, addresses: &[String]) -> Self {
        Self { prefix: format!("{server_id} {} ", addresses.join(",")) }
    }

    /// Adds the passage through `topic` to a record. Returns `false` if the record has already made it.
    ///
    /// # Errors
    ///
    /// Returns the reason for a dead letter if the record has made too many passages.
    pub(crate) fn pass(&self, topic: &str, record: &mut Record) -> Result<bool, String> {
        let hop = format!("{:016x}", fnv1a(self.prefix.bytes().chain(topic.bytes())));
        let header = record.headers.iter().find(|header| header.name == HEADER);
        let earlier = header.and_then(|header| header.value.as_deref()).unwrap_or_default();
        let earlier = String::from_utf8_lossy(earlier).into_owned();
        let mut hops: Vec<&str> = earlier.split_terminator(',').take(HOPS_MAX).collect();

        if hops.contains(&hop.as_str()) {
            return Ok(false);
        }
        if hops.len() >= HOPS_MAX {
            return Err(format!(
                "the message has passed {HOPS_MAX} connectors, so it is in a loop"
            ));
        }

        hops.push(&hop);
        record.headers.retain(|header| header.name != HEADER);
        record.headers.push(Header { name: HEADER.into(), value: Some(hops.join(",").into()) });
        Ok(true)
    }
}

/// The 64-bit FNV-1a hash, which is the same in every version of the server.
fn fnv1a(bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hops(server_id: &str, address: &str) -> Hops {
        Hops::new(server_id, &[address.to_owned()])
    }

    #[test]
    fn record_passes_each_server_address_and_topic_once() {
        let mut record = Record::default();
        assert_eq!(hops("a", "x").pass("t", &mut record), Ok(true));
        assert_eq!(hops("a", "y").pass("t", &mut record), Ok(true));
        assert_eq!(hops("b", "x").pass("t", &mut record), Ok(true));
        assert_eq!(hops("a", "x").pass("t", &mut record), Ok(false));
    }

    #[test]
    fn loop_with_changing_topics_ends() {
        let mut record = Record::default();
        let passes = |topic: &usize| hops("a", "x").pass(&topic.to_string(), &mut record).is_ok();
        assert_eq!((0..20).take_while(passes).count(), HOPS_MAX);
    }
}
