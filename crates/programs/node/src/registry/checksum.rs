//! The checksum of the small files that a node keeps beside its data shards.
//!
//! ```text
//!  crc32c <8 hexadecimal digits>\n<content>
//! ```
//!
//! Earlier builds have written only the content. A file whose first word is damaged therefore passes
//! as such a file, and the decoder of the content must reject it.

use std::io;

const PREFIX: &str = "crc32c ";

fn header(content: &[u8]) -> String {
    format!("{PREFIX}{:08x}\n", crc32c::crc32c(content))
}

/// Returns the bytes of a file with this content.
pub(super) fn add(content: &[u8]) -> Vec<u8> {
    [header(content).as_bytes(), content].concat()
}

/// Returns the content of a file.
///
/// # Errors
///
/// Returns `InvalidData` if the content does not have its checksum.
pub(super) fn verify(file: &[u8]) -> io::Result<&[u8]> {
    if !file.starts_with(PREFIX.as_bytes()) {
        return Ok(file);
    }
    match file.split_at_checked(header(&[]).len()) {
        Some((stored, content)) if stored == header(content).as_bytes() => Ok(content),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the file is damaged; check the disk")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flipped_bit_is_never_decoded() {
        let decode = |file: &[u8]| serde_json::from_slice::<Vec<u32>>(verify(file).ok()?).ok();
        let file = add(b"[123]");
        assert_eq!([decode(&file), decode(b"[123]")], [Some(vec![123]), Some(vec![123])]);
        for bit in 0..file.len() * 8 {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&damaged), None, "bit {bit}");
        }
    }
}
