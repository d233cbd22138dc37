//! The storage of a node's data shards, which the server provides.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use storage::replica::Replica;

/// The directories of the data shards on one node. All methods can block.
pub trait ShardStorage: Send + Sync {
    /// Returns the ids of the shards that have a directory.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    fn list(&self) -> io::Result<Vec<u16>>;

    /// Opens the replica of a shard, and creates it if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns an error with a message for the operator. Its kind is `InvalidData` if the replica is
    /// too damaged to open.
    fn open(&self, shard: u16) -> io::Result<Arc<dyn Replica>>;

    /// Makes a replica that is too damaged to open start as a new one. Its files are kept until it
    /// has copied the shard.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    fn set_aside(&self, shard: u16) -> io::Result<()>;

    /// Deletes a closed replica. A crash must leave either all of it or nothing.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    fn remove(&self, shard: u16) -> io::Result<()>;

    /// Returns the value of the last [`Self::save_table`], if it is readable and intact. The
    /// other nodes adopt it if its version is newer, so it must have been stored with a checksum.
    fn load_table(&self) -> Option<Bytes>;

    /// Stores this node's copy of the list of shards.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    fn save_table(&self, table: &[u8]) -> io::Result<()>;
}
