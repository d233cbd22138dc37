//! Calls to other nodes, and the answers to theirs.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use consensus::{BoxFuture, Connection, FRAME_BYTES_MAX};
use futures_util::future::join_all;
use wire::Wire;

use crate::message::{Description, Request, decode, refuse};

/// The time after which a silent node counts as lost.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The time after which a connection without a request is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval at which a node shows that it is still working on a request.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The size in bytes of the frames of a large answer. Even a slow link carries one within
/// [`SILENCE_TIMEOUT`].
const PART_BYTES: usize = 256 << 10;

/// The connections and the clock of a node.
pub trait Network: Send + Sync + fmt::Debug {
    /// Connects to the cluster port of a node of either cluster. It fails after a few seconds.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>>;

    /// Waits.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Returns the Unix time in milliseconds.
    fn unix_ms(&self) -> i64;
}

/// Fails an operation that takes longer than `limit`.
pub(crate) async fn within<T>(
    network: &dyn Network,
    limit: Duration,
    operation: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::select! {
        biased;
        result = operation => result,
        () = network.sleep(limit) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// A connection to another node. It must be dropped after an error or a cancelled call.
#[derive(Debug)]
pub(crate) struct Peer {
    network: Arc<dyn Network>,
    connection: Connection,
}

impl Peer {
    pub(crate) fn new(network: &Arc<dyn Network>, connection: Connection) -> Self {
        Self { network: network.clone(), connection }
    }

    pub(crate) async fn connect(network: &Arc<dyn Network>, address: &str) -> io::Result<Self> {
        Ok(Self::new(network, network.connect(address).await?))
    }

    pub(crate) async fn send(&mut self, frames: Vec<Bytes>) -> io::Result<()> {
        within(&*self.network, SILENCE_TIMEOUT, self.connection.sender.send_all(frames)).await
    }

    pub(crate) async fn receive(&mut self) -> io::Result<Bytes> {
        within(&*self.network, SILENCE_TIMEOUT, self.connection.receiver.receive()).await
    }

    pub(crate) async fn next_request(&mut self) -> io::Result<Request> {
        decode(&within(&*self.network, IDLE_TIMEOUT, self.connection.receiver.receive()).await?)
    }

    pub(crate) async fn call<T: Wire>(&mut self, request: Request) -> io::Result<T> {
        self.send(vec![wire::encode(&request)]).await?;
        self.next_answer().await
    }

    /// Receives the answer to the open request. The node's refusal is an error too.
    async fn next_answer<T: Wire>(&mut self) -> io::Result<T> {
        loop {
            let frame = self.receive().await?;
            if !frame.is_empty() {
                return decode::<Result<T, String>>(&frame)?.map_err(io::Error::other);
            }
        }
    }

    /// Receives the result of [`Self::answer_in_parts`].
    pub(crate) async fn next_answer_in_parts<T: Wire>(&mut self) -> io::Result<T> {
        let length: usize = self.next_answer().await?;
        if length > FRAME_BYTES_MAX {
            return refuse("an answer of the other site is too large");
        }

        let mut encoded = Vec::with_capacity(length);
        while encoded.len() < length {
            encoded.extend_from_slice(&self.receive().await?);
        }
        decode(&encoded.into())
    }

    pub(crate) async fn answer<T: Wire>(&mut self, result: io::Result<T>) -> io::Result<()> {
        let frame = wire::encode(&result.map_err(|error| error.to_string()));
        self.send(vec![frame]).await
    }

    /// Answers with the length of a value that can have any size, and then sends it in several frames.
    pub(crate) async fn answer_in_parts<T: Wire>(
        &mut self,
        result: io::Result<T>,
    ) -> io::Result<()> {
        let mut encoded = match result {
            Ok(value) => wire::encode(&value),
            Err(error) => return self.answer::<usize>(Err(error)).await,
        };

        self.answer(Ok(encoded.len())).await?;
        while !encoded.is_empty() {
            let part = encoded.split_to(PART_BYTES.min(encoded.len()));
            self.send(vec![part]).await?;
        }
        Ok(())
    }

    /// Answers with the result of work that can take any time. A lost caller does not interrupt it.
    pub(crate) async fn answer_after<T: Wire>(
        &mut self,
        work: impl Future<Output = io::Result<T>>,
    ) -> io::Result<()> {
        let result = self.keep_alive(work).await?;
        self.answer(result).await
    }

    /// Completes work while the caller waits for an answer. It fails afterwards if the caller is lost.
    pub(crate) async fn keep_alive<T>(&mut self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut work = Box::pin(work);
        let mut sent = Ok(());
        while sent.is_ok() {
            tokio::select! {
                biased;
                result = &mut work => return Ok(result),
                () = self.network.sleep(PROGRESS_INTERVAL) => {}
            }
            // An empty frame tells the caller that the work continues.
            sent = self.send(vec![Bytes::new()]).await;
        }
        let result = work.await;
        sent.map(|()| result)
    }
}

/// Asks nodes about an entry of a shard, and returns those that answer. It fails if none does.
pub(crate) async fn describe_all(
    network: &Arc<dyn Network>,
    addresses: &[String],
    shard: u16,
    index: u64,
) -> io::Result<Vec<(Description, Peer)>> {
    let mut calls = Vec::new();
    for address in addresses {
        calls.push(describe(network, address, shard, index));
    }

    let mut results: Vec<io::Result<_>> = join_all(calls).await;
    if results.iter().any(Result::is_ok) {
        results.retain(Result::is_ok);
    }
    results.into_iter().collect()
}

/// Returns the description of each node, or the reason why it has not answered.
pub(crate) async fn describe_each(
    network: &Arc<dyn Network>,
    addresses: &[String],
) -> Vec<io::Result<Description>> {
    let mut calls = Vec::new();
    for address in addresses {
        calls.push(describe(network, address, 0, 0));
    }
    join_all(calls).await.into_iter().map(|answer| answer.map(|(node, _)| node)).collect()
}

pub(crate) async fn describe(
    network: &Arc<dyn Network>,
    address: &str,
    shard: u16,
    index: u64,
) -> io::Result<(Description, Peer)> {
    let mut peer = Peer::connect(network, address).await?;
    Ok((peer.call(Request::Describe { shard, index }).await?, peer))
}
