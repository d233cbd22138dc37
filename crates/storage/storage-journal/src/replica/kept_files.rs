//! The complete data files that the receiver of an interrupted snapshot keeps for the next one.
//!
//! ```text
//!  <name>.<SHA-256 of the content>.kept
//! ```
//!
//! Data files are immutable, so a later snapshot of the same sender has most of them too. Another
//! sender has other content under the same names. A CRC cannot tell them apart, because the CRCs
//! within a file cancel out the content that they cover.

use std::io;

use sha2::{Digest, Sha256};

use crate::fs::vfs::{self, Vfs};

const SUFFIX: &str = ".kept";

/// Returns the name under which a file with this content is kept.
pub(super) fn kept_name(name: &str, content: Sha256) -> String {
    let digits: Vec<_> = content.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{name}.{}{SUFFIX}", digits.concat())
}

/// Returns the name that a kept file has in a snapshot, or `None` for any other file.
pub(super) fn original_name(kept_name: &str) -> Option<&str> {
    kept_name.strip_suffix(SUFFIX)?.rsplit_once('.').map(|(name, _)| name)
}

pub(super) fn list(vfs: &dyn Vfs) -> io::Result<Vec<String>> {
    let mut names = vfs.list("")?;
    names.retain(|name| original_name(name).is_some());
    Ok(names)
}

pub(super) fn remove_all(vfs: &dyn Vfs) -> io::Result<()> {
    list(vfs)?.iter().try_for_each(|name| vfs::remove_if_there(vfs, name))
}
