//! The stored form of an object: blocks that can be verified and decrypted one by one.
//!
//! ```text
//! object  (block)+                                         block_bytes() of content each, or the rest
//! block   [key id: u32][nonce: 12 bytes][content][tag: 16 bytes]
//! ```
//!
//! With a key, the content is encrypted with AES-256-GCM and a random nonce. Each object has its
//! own key, an HMAC-SHA-256 of its name. The associated data are the number of the block and the
//! length of the object, so blocks cannot be moved or removed. Without a key, the key id and the
//! nonce are zero, and the tag starts with the CRC-32C of the name, that data and the content.

use std::collections::BTreeSet;
use std::ops::Range;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use storage_journal::objects::{ObjectError, ObjectInfo, block_bytes};

const HEADER_BYTES: usize = 4 + NONCE_LEN;
const TAG_BYTES: usize = 16;
const OVERHEAD: u64 = (HEADER_BYTES + TAG_BYTES) as u64;
/// The minimum length of a configured key.
const SECRET_BYTES_MIN: usize = 32;
/// The key id of a block that is not encrypted.
const PLAIN: u32 = 0;

#[derive(Clone)]
struct MasterKey {
    id: u32,
    key: hmac::Key,
}

impl MasterKey {
    fn new(secret: &[u8]) -> Result<Self, String> {
        if secret.len() < SECRET_BYTES_MIN {
            return Err(format!(
                "an encryption key needs at least {SECRET_BYTES_MIN} characters; create one with \
                 `openssl rand -hex 32`"
            ));
        }

        let key = Self { id: PLAIN, key: hmac::Key::new(hmac::HMAC_SHA256, secret) };
        let id =
            key.derive(b"id", b"").as_ref().first_chunk().map_or(1, |id| u32::from_be_bytes(*id));
        // The id 0 is `PLAIN`.
        Ok(Self { id: id.max(1), ..key })
    }

    fn derive(&self, purpose: &[u8], input: &[u8]) -> hmac::Tag {
        hmac::sign(&self.key, &[b"robustmq ", purpose, b":", input].concat())
    }

    fn for_object(&self, name: &str) -> Result<LessSafeKey, String> {
        let key = UnboundKey::new(&AES_256_GCM, self.derive(b"object", name.as_bytes()).as_ref());
        key.map(LessSafeKey::new).map_err(|_| "failed to derive its key".to_owned())
    }
}

/// The encryption keys of a store. The default encrypts nothing.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Keys")]
pub struct Keys {
    current: Option<MasterKey>,
    previous: Vec<MasterKey>,
    allows_unencrypted: bool,
}

impl Keys {
    /// Creates the keys. `current` encrypts new objects, and all keys decrypt. With a current key,
    /// unencrypted objects are rejected unless `allows_unencrypted` is set, because anybody with
    /// access to the store can forge them.
    ///
    /// # Errors
    ///
    /// Returns a message for the operator if a key is too short.
    pub fn new(
        current: Option<&[u8]>,
        previous: &[&[u8]],
        allows_unencrypted: bool,
    ) -> Result<Self, String> {
        Ok(Self {
            current: current.map(MasterKey::new).transpose()?,
            previous: previous.iter().map(|key| MasterKey::new(key)).collect::<Result<_, _>>()?,
            allows_unencrypted,
        })
    }

    /// Returns the id of the key for new objects, or `None` if they are not encrypted.
    pub fn current_id(&self) -> Option<u32> {
        self.current.as_ref().map(|key| key.id)
    }

    /// Reverses [`Self::seal`] for a short, encrypted value. Returns `None` if the key is unknown, or if
    /// the value was changed or has another name.
    pub fn decrypt(&self, name: &str, stored: &[u8]) -> Option<Vec<u8>> {
        // No key has the id `PLAIN`, so this also rejects an unencrypted value.
        self.find(blocks(name, stored).next()??.id)?;
        let length = content_length(name, stored.len() as u64);
        self.open(&ObjectInfo { name: name.to_owned(), length }, &(0..length), stored).ok()
    }

    /// Returns a name for the content with an identity. It depends on the current key, and then
    /// reveals nothing about the content.
    pub(crate) fn content_name(&self, identity: &str) -> String {
        let name_of =
            |key: &MasterKey| hex::encode(key.derive(b"name", identity.as_bytes()).as_ref());
        self.current.as_ref().map_or_else(|| identity.to_owned(), name_of)
    }

    /// Returns the stored form of an object.
    ///
    /// # Errors
    ///
    /// Fails if the system provides no random numbers.
    pub fn seal(&self, name: &str, content: &[u8]) -> Result<Vec<u8>, String> {
        let key = self.current.as_ref().map(|key| key.for_object(name)).transpose()?;
        let length = content.len() as u64;
        let mut out = Vec::with_capacity(stored_length(name, length) as usize);

        for (number, block) in (0..).zip(content.chunks(block_bytes(name) as usize)) {
            let context = context(number, length);
            let mut nonce = [0; NONCE_LEN];
            if key.is_some() {
                aws_lc_rs::rand::fill(&mut nonce).map_err(|_| "failed to get random bytes")?;
            }
            out.extend_from_slice(&self.current_id().unwrap_or(PLAIN).to_be_bytes());
            out.extend_from_slice(&nonce);

            let start = out.len();
            out.extend_from_slice(block);
            let Some(key) = &key else {
                out.extend_from_slice(&checksum(name, &context, block));
                continue;
            };
            let nonce = Nonce::assume_unique_for_key(nonce);
            let tag = key.seal_in_place_separate_tag(nonce, Aad::from(context), &mut out[start..]);
            out.extend_from_slice(tag.map_err(|_| "failed to encrypt it")?.as_ref());
        }
        Ok(out)
    }

    /// Verifies the bytes of [`stored_range`], and returns the content of `range`.
    pub(crate) fn open(
        &self,
        object: &ObjectInfo,
        range: &Range<u64>,
        stored: &[u8],
    ) -> Result<Vec<u8>, ObjectError> {
        let expected = stored_range(object, range);
        if stored.len() as u64 != expected.end - expected.start {
            return Err(ObjectError::truncated(&object.name));
        }

        let mut out = Vec::with_capacity(stored.len());
        let mut object_key = None;
        let block_bytes = block_bytes(&object.name);
        for (number, block) in (range.start / block_bytes..).zip(blocks(&object.name, stored)) {
            let damaged = || corrupt(&object.name, format!("block {number} is corrupt"));
            let Block { id, nonce, content, tag } = block.ok_or_else(damaged)?;
            let start = out.len();
            let context = context(number, object.length);
            out.extend_from_slice(content);

            if id == PLAIN {
                // Verify the checksum first: a zeroed sector has this id too, and must be reported
                // as damage and not as an unencrypted object.
                if *tag != checksum(&object.name, &context, content) {
                    return Err(damaged());
                }
                self.check_unencrypted(object)?;
                continue;
            }

            // The derived key is reused as long as the blocks name the same master key.
            let key = match object_key.take() {
                Some((known, key)) if known == id => key,
                Some(_) | None => {
                    let key = self.find(id).ok_or_else(damaged)?.for_object(&object.name);
                    key.map_err(|reason| corrupt(&object.name, reason))?
                }
            };
            let nonce = Nonce::assume_unique_for_key(nonce);
            key.open_in_place_separate_tag(nonce, Aad::from(context), tag, &mut out[start..])
                .map_err(|_| damaged())?;
            object_key = Some((id, key));
        }

        // The first and the last block can extend beyond the range.
        out.drain(..out.len().min((range.start % block_bytes) as usize));
        out.truncate((range.end - range.start) as usize);
        Ok(out)
    }

    /// Returns an error if stored blocks name an unknown key, which can also result from damage:
    ///
    /// - If two blocks name the same unknown key, the error is `WrongKey`.
    /// - If the object has only one block, it is `WrongKey` with an `unconfirmed_id`.
    /// - Otherwise it is `Corrupt`.
    pub(crate) fn find_unknown(&self, object: &ObjectInfo, stored: &[u8]) -> Option<ObjectError> {
        let reason = |id: u32| {
            format!(
                "it is corrupt, or encrypted with the unknown key {id:08x}; add that key to \
                 object_store.previous_encryption_keys"
            )
        };
        let wrong_key = |id: u32, unconfirmed_id: Option<u32>| ObjectError::WrongKey {
            name: object.name.clone(),
            reason: reason(id),
            unconfirmed_id,
        };

        let mut unknown_ids = BTreeSet::new();
        for Block { id, nonce, .. } in blocks(&object.name, stored).flatten() {
            // Ignore a block whose nonce repeats every 4 bytes. A real nonce is random, so this is
            // a sector that was overwritten with a pattern, and its key id means nothing.
            let is_pattern = nonce[4..] == nonce[..8];
            if id == PLAIN || is_pattern || self.find(id).is_some() {
                continue;
            }
            let is_repeated = !unknown_ids.insert(id);
            if is_repeated {
                return Some(wrong_key(id, None));
            }
        }

        let id = unknown_ids.pop_first()?;
        let has_one_block = object.length <= block_bytes(&object.name);
        if has_one_block {
            Some(wrong_key(id, Some(id)))
        } else {
            Some(corrupt(&object.name, reason(id)))
        }
    }

    fn check_unencrypted(&self, object: &ObjectInfo) -> Result<(), ObjectError> {
        if self.current.is_none() || self.allows_unencrypted {
            return Ok(());
        }
        let reason =
            "it is not encrypted; set object_store.allow_unencrypted if it is older than the key";
        let name = object.name.clone();
        let reason = reason.to_owned();
        Err(ObjectError::WrongKey { name, reason, unconfirmed_id: None })
    }

    fn find(&self, id: u32) -> Option<&MasterKey> {
        self.current.iter().chain(&self.previous).find(|key| key.id == id)
    }
}

/// The fields of a stored block.
struct Block<'a> {
    id: u32,
    nonce: [u8; NONCE_LEN],
    content: &'a [u8],
    tag: &'a [u8; TAG_BYTES],
}

/// Splits stored bytes into blocks. The last one is `None` if it is too short.
fn blocks<'a>(name: &str, stored: &'a [u8]) -> impl Iterator<Item = Option<Block<'a>>> {
    stored.chunks((block_bytes(name) + OVERHEAD) as usize).map(|block| {
        let (id, rest) = block.split_first_chunk()?;
        let (nonce, rest) = rest.split_first_chunk()?;
        let (content, tag) = rest.split_last_chunk()?;
        Some(Block { id: u32::from_be_bytes(*id), nonce: *nonce, content, tag })
    })
}

pub(crate) fn corrupt(name: &str, reason: String) -> ObjectError {
    ObjectError::Corrupt { name: name.to_owned(), reason }
}

fn context(number: u64, length: u64) -> [u8; 16] {
    (u128::from(number) << 64 | u128::from(length)).to_be_bytes()
}

fn checksum(name: &str, context: &[u8], content: &[u8]) -> [u8; TAG_BYTES] {
    let crc = [name.as_bytes(), context, content].into_iter().fold(0, crc32c::crc32c_append);
    u128::from(crc).to_le_bytes()
}

fn stored_length(name: &str, length: u64) -> u64 {
    length + length.div_ceil(block_bytes(name)) * OVERHEAD
}

/// Returns the length of the content of a stored object.
pub(crate) fn content_length(name: &str, stored: u64) -> u64 {
    stored.saturating_sub(stored.div_ceil(block_bytes(name) + OVERHEAD) * OVERHEAD)
}

/// Returns the stored blocks that contain a range of an object.
pub(crate) fn stored_range(object: &ObjectInfo, range: &Range<u64>) -> Range<u64> {
    let block = block_bytes(&object.name);
    let length = stored_length(&object.name, object.length);
    let end = (range.end.div_ceil(block) * (block + OVERHEAD)).min(length);
    (range.start / block * (block + OVERHEAD)).min(end)..end
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK_BYTES: u64 = 64 << 10;
    const OLD: &[u8] = &[b'a'; 32];
    const NEW: &[u8] = &[b'b'; 32];

    fn content() -> Vec<u8> {
        (0..2 * BLOCK_BYTES + 100).map(|at| (at % 251) as u8).collect()
    }

    fn read(keys: &Keys, name: &str, stored: &[u8], range: Range<u64>) -> Result<Vec<u8>, String> {
        let length = content_length(name, stored.len() as u64);
        let object = ObjectInfo { name: name.to_owned(), length };
        let part = stored_range(&object, &range);
        let stored = &stored[part.start as usize..part.end as usize];
        let opened = keys.open(&object, &range, stored);
        opened.map_err(|error| keys.find_unknown(&object, stored).unwrap_or(error).to_string())
    }

    fn both() -> [Keys; 2] {
        [Keys::default(), Keys::new(Some(NEW), &[], false).unwrap()]
    }

    #[test]
    fn envelope_returns_any_range() {
        let content = content();
        let edges = [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, content.len() as u64];
        let layouts = [("a.pack", 3), ("a.4k.pack", 33)].into_iter();
        for (keys, (name, blocks)) in layouts.flat_map(|layout| both().map(|keys| (keys, layout))) {
            let stored = keys.seal(name, &content).unwrap();
            assert_eq!(stored.len(), content.len() + blocks * OVERHEAD as usize);
            let is_readable = stored.windows(64).any(|window| window == &content[..64]);
            assert_eq!(is_readable, keys.current_id().is_none());
            for (start, end) in edges.iter().flat_map(|a| edges.map(|b| (*a, b))) {
                if start < end {
                    let read = read(&keys, name, &stored, start..end).unwrap();
                    assert!(read == content[start as usize..end as usize], "{start}..{end}");
                }
            }
        }
    }

    #[test]
    fn envelope_rejects_changed_moved_and_removed_blocks() {
        let block = (BLOCK_BYTES + OVERHEAD) as usize;
        for keys in both() {
            let stored = keys.seal("a", &content()).unwrap();
            for at in [0, HEADER_BYTES, block / 2, block - 1] {
                let mut changed = stored.clone();
                changed[at] ^= 1;
                assert!(read(&keys, "a", &changed, 0..1).is_err(), "byte {at}");
            }
            let swapped = [&stored[block..2 * block], &stored[..block], &stored[2 * block..]];
            assert!(read(&keys, "a", &swapped.concat(), 0..1).is_err());
            assert!(read(&keys, "a", &stored[..2 * block], 0..1).is_err());
            assert!(read(&keys, "b", &stored, 0..1).is_err());
        }
    }

    #[test]
    fn envelope_needs_the_key_that_encrypted_it() {
        let old = Keys::new(Some(OLD), &[], false).unwrap().seal("a", b"text").unwrap();
        let plain = Keys::default().seal("a", b"text").unwrap();
        let strict = Keys::new(Some(NEW), &[], false).unwrap();
        assert!(read(&strict, "a", &old, 0..4).unwrap_err().contains("unknown key"));
        assert!(read(&strict, "a", &plain, 0..4).unwrap_err().contains("not encrypted"));
        let rotated = Keys::new(Some(NEW), &[OLD], true).unwrap();
        assert_eq!(read(&rotated, "a", &old, 0..4).unwrap(), b"text");
        assert_eq!(read(&rotated, "a", &plain, 0..4).unwrap(), b"text");
        assert!(Keys::new(Some(b"short"), &[], false).is_err());
    }
}
