//! Generates queue names, consumer tags and reply addresses.

use bytes::Bytes;
use model::subject::Subject;

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// A per-connection generator of unpredictable names.
#[derive(Debug)]
pub(crate) struct NameGenerator(u64);

impl NameGenerator {
    pub(crate) const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// `amq.gen-JzTY20BRgKO-HjmUJj0wLg`
    pub(crate) fn queue(&mut self) -> Bytes {
        Bytes::from(format!("amq.gen-{}", self.token()))
    }

    /// `amq.ctag-JzTY20BRgKO-HjmUJj0wLg`
    pub(crate) fn consumer(&mut self) -> Bytes {
        Bytes::from(format!("amq.ctag-{}", self.token()))
    }

    /// Returns a transient inbox subject on the shared exchange. Its name cannot be guessed, so
    /// subscribing to it needs no permission.
    pub(crate) fn reply(&mut self) -> Subject {
        Subject::from_canonical(Bytes::from(format!("_INBOX/{}", self.token())))
            .expect("letters, digits, dashes and underscores under a fixed prefix")
    }

    /// Returns 128 random bits encoded as 22 characters.
    fn token(&mut self) -> String {
        let bits = u128::from(self.next()) << 64 | u128::from(self.next());
        (0..22)
            .map(|at| {
                let sextet = (bits >> (6 * at)) as usize & 63;
                char::from(ALPHABET.get(sextet).copied().unwrap_or(b'A'))
            })
            .collect()
    }

    /// `SplitMix64`.
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_are_unique_and_have_rabbitmq_format() {
        let mut names = NameGenerator::new(7);
        let first = names.queue();
        assert!(first.starts_with(b"amq.gen-"));
        assert_eq!(first.len(), 30);
        assert_ne!(first, names.queue());
        assert_ne!(NameGenerator::new(8).queue(), first);
        let inbox = names.reply();
        assert!(inbox.is_inbox());
        let name = inbox.tokens().nth(1).expect("a random token");
        assert!(name.len() >= 16, "a shorter inbox name would need a permission: {inbox}");
    }
}
