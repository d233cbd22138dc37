//! The checksum of the small files that a node keeps beside its data shards.
//!
//! ```text
//!  crc32c <8 hexadecimal digits>\n<content>
//! ```

use std::io;

fn header(content: &[u8]) -> String {
    format!("crc32c {:08x}\n", crc32c::crc32c(content))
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
        let file = add(b"[123]");
        assert_eq!(verify(&file).unwrap(), b"[123]");
        for bit in 0..file.len() * 8 {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(verify(&damaged).is_err(), "bit {bit}");
        }
    }
}
