//! Calls to other nodes, and the answers to theirs.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use consensus::{BoxFuture, Connection};
use futures_util::future::join_all;
use wire::Wire;

use crate::message::{Description, Request, decode};

/// The time after which a silent node counts as lost.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The time after which a connection without a request is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval at which a node shows that it is still working on a request.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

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
        self.exchange(vec![wire::encode(&request)]).await?.map_err(io::Error::other)
    }

    /// Sends encoded requests, and returns [`Self::next_answer`].
    pub(crate) async fn exchange<T: Wire>(
        &mut self,
        requests: Vec<Bytes>,
    ) -> io::Result<Result<T, String>> {
        self.send(requests).await?;
        self.next_answer().await
    }

    /// Receives the answer to the oldest open request. The inner error is the node's refusal.
    pub(crate) async fn next_answer<T: Wire>(&mut self) -> io::Result<Result<T, String>> {
        loop {
            let frame = self.receive().await?;
            if !frame.is_empty() {
                return decode(&frame);
            }
        }
    }

    pub(crate) async fn answer<T: Wire>(&mut self, result: io::Result<T>) -> io::Result<()> {
        let frame = wire::encode(&result.map_err(|error| error.to_string()));
        self.send(vec![frame]).await
    }

    /// Answers with the result of work that can take any time. A lost caller does not interrupt it.
    pub(crate) async fn answer_after<T: Wire>(
        &mut self,
        work: impl Future<Output = io::Result<T>>,
    ) -> io::Result<()> {
        let mut work = Box::pin(work);
        let mut sent = Ok(());
        while sent.is_ok() {
            tokio::select! {
                biased;
                result = &mut work => return self.answer(result).await,
                () = self.network.sleep(PROGRESS_INTERVAL) => {}
            }
            // An empty frame tells the caller that the work continues.
            sent = self.send(vec![Bytes::new()]).await;
        }
        work.await.and(sent)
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

async fn describe(
    network: &Arc<dyn Network>,
    address: &str,
    shard: u16,
    index: u64,
) -> io::Result<(Description, Peer)> {
    let mut peer = Peer::connect(network, address).await?;
    Ok((peer.call(Request::Describe { shard, index }).await?, peer))
}
