//! Generates queue names, consumer tags and reply addresses.

use broker_api::{SecureRandom, Seed};
use bytes::Bytes;
use model::generated_names::QUEUE_PREFIX;
use model::subject::Subject;

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// A per-connection generator of unpredictable names.
#[derive(Debug)]
pub struct NameGenerator(SecureRandom);

impl NameGenerator {
    /// Creates the generator of a connection.
    pub const fn new(seed: Seed) -> Self {
        Self(SecureRandom::new(seed))
    }

    /// `amq.gen-JzTY20BRgKO-HjmUJj0wLg`
    pub fn queue(&mut self) -> Bytes {
        Bytes::from(format!("{QUEUE_PREFIX}{}", self.token()))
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
        let bits = self.0.next_u128();
        (0..22)
            .map(|at| {
                let sextet = (bits >> (6 * at)) as usize & 63;
                char::from(ALPHABET.get(sextet).copied().unwrap_or(b'A'))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_are_unique_and_have_rabbitmq_format() {
        let mut names = NameGenerator::new(Seed([7; 32]));
        let first = names.queue();
        assert!(first.starts_with(b"amq.gen-"));
        assert_eq!(first.len(), 30);
        assert_ne!(first, names.queue());
        assert_ne!(NameGenerator::new(Seed([8; 32])).queue(), first);
        let inbox = names.reply();
        assert!(inbox.is_inbox());
        let name = inbox.tokens().nth(1).expect("a random token");
        assert!(name.len() >= 16, "a shorter inbox name would need a permission: {inbox}");
    }
}
