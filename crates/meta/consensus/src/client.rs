//! One pipelined connection to another replica.
//!
//! A task owns the connection, because openraft drops the calls that follow a conflict. A dropped
//! call therefore does not cost a new handshake.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::type_config::TypeConfigExt;
use tokio::sync::{mpsc, oneshot};

use crate::local::Local;
use crate::message::{Request, Response, decode};
use crate::raft_types::Runtime;
use crate::timing::Timing;
use crate::transport::{Channel, Connection, Member, NodeId, Transport};

/// The slowest transfer that does not time out, in bytes per millisecond.
const BYTES_PER_MS_MIN: u64 = 1024;

/// The means to connect to one replica.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) id: NodeId,
    pub(crate) member: Member,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) timing: Timing,
}

impl Target {
    pub(crate) fn new(
        local: &Local,
        transport: &Arc<dyn Transport>,
        id: NodeId,
        member: &Member,
    ) -> Self {
        Self { id, member: member.clone(), transport: transport.clone(), timing: local.timing }
    }

    pub(crate) async fn connect<C: Runtime>(&self, channel: Channel) -> io::Result<Connection> {
        let connecting = self.transport.connect(self.id, &self.member, channel);
        within::<C, _>(self.timing.lease(), connecting).await
    }
}

/// Fails an operation that takes longer than `limit`.
pub(crate) async fn within<C: Runtime, T>(
    limit: Duration,
    operation: impl Future<Output = io::Result<T>> + Send,
) -> io::Result<T> {
    C::timeout(limit, operation).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// A request, and the receiver of its response. Dropping it fails the call.
type Call = (Vec<Bytes>, oneshot::Sender<Bytes>);

/// A connection that is opened at the first call, and again after a failure.
#[derive(Clone, Debug)]
pub(crate) struct Client(mpsc::UnboundedSender<Call>);

impl Client {
    pub(crate) fn new<C: Runtime>(target: Target, channel: Channel) -> Self {
        let (sender, calls) = mpsc::unbounded_channel();
        drop(C::spawn(run::<C>(target, channel, calls)));
        Self(sender)
    }

    /// Queues a request at once, so that requests are sent in the order of the calls.
    pub(crate) fn call(
        &self,
        request: Request,
    ) -> impl Future<Output = io::Result<Response>> + Send + use<> {
        let (sender, response) = oneshot::channel();
        // If the task has ended, this drops `sender`, which fails the call.
        let _ = self.0.send((request.into_frames(), sender));
        async move { decode(&response.await.map_err(|_| io::ErrorKind::NotConnected)?) }
    }
}

async fn run<C: Runtime>(
    target: Target,
    channel: Channel,
    mut calls: mpsc::UnboundedReceiver<Call>,
) {
    while let Some(first) = calls.recv().await {
        let ended = match target.connect::<C>(channel).await {
            Ok(connection) => exchange::<C>(connection, first, &mut calls, target.timing).await,
            Err(error) => Err(error),
        };
        if let Err(error) = ended {
            tracing::debug!(node = target.member.name, ?channel, %error, "Raft connection failed");
        }

        // The queued calls fail together with the connection.
        while calls.try_recv().is_ok() {}
    }
}

/// Sends calls and receives their responses, until the connection fails or the client is dropped.
async fn exchange<C: Runtime>(
    Connection { mut sender, mut receiver }: Connection,
    first: Call,
    calls: &mut mpsc::UnboundedReceiver<Call>,
    timing: Timing,
) -> io::Result<()> {
    // Responses have the order of the requests, so the callers wait in a queue with their timeouts.
    let (sent, mut unanswered) = mpsc::unbounded_channel();
    let send = async {
        let mut next = Some(first);
        while let Some((frames, caller)) = next {
            // Skip a call whose caller has stopped waiting.
            if !caller.is_closed() {
                let bytes: usize = frames.iter().map(Bytes::len).sum();
                let transfer_time = Duration::from_millis(bytes as u64 / BYTES_PER_MS_MIN);
                let _ = sent.send((timing.stall() + transfer_time, caller));
                sender.send_all(frames).await?;
            }
            next = calls.recv().await;
        }
        Ok(())
    };

    let receive = async {
        while let Some((response_timeout, caller)) = unanswered.recv().await {
            let response = within::<C, _>(response_timeout, receiver.receive()).await?;
            // The caller may have dropped the call meanwhile.
            let _ = caller.send(response);
        }
        Ok(())
    };

    tokio::select! {
        biased;
        ended = send => ended,
        ended = receive => ended,
    }
}
