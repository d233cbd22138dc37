//! Lets the local clients of one shard's brokers use the partitions of other shards (ADR 90).
//!
//! A request runs on the client's own brokers first. If they return it, it goes to a proxy: a
//! connection with the client's login on the router of an I/O worker.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, PoisonError};

use broker::KernelSlot;
use broker_api::{
    ConnId, Login, Notice, ReadRequest, Reply, Request, RequestError, RequestId, SessionRequest,
    ShardId, ShardNotice, ShardRequest, StreamDetail, StreamSelector, Subscribe,
};
use shard_client::{Output, copy_subscription};

use super::{LocalClients, LocalSink, LocalState};
use crate::clock::read_clocks;
use crate::shard_connection_state::{ProxyCommand, ShardConnectionCommand};
use crate::worker_queue::{MESSAGE_OVERHEAD, WorkerMessage};

/// The state of all local clients of one shard's brokers.
#[derive(Debug, Default)]
pub(super) struct LocalRouting {
    /// The requests that the brokers have returned during the current call.
    moved: VecDeque<(ConnId, RequestId, Box<Request>)>,
}

/// The state of one client's proxy.
#[derive(Debug, Default)]
pub(super) struct Proxy {
    is_open: bool,
    /// A login that the proxy does not have yet.
    login: Option<Box<Login>>,
    /// The subscriptions that can get the output of shared consumers.
    subscriptions: BTreeMap<u32, Subscribe>,
}

impl LocalClients {
    /// Creates the clients of a data shard's brokers, whose messages [`Self::run`] then dispatches.
    pub(crate) fn add_shard(&self, shard: ShardId, slot: &Arc<KernelSlot>) -> Arc<Self> {
        let clients = Self::for_shard(shard, slot, self.worker_queues.clone(), self.totals.clone());
        clients.set_quorum(None);
        self.shards.lock().unwrap_or_else(PoisonError::into_inner).insert(shard, clients.clone());
        clients
    }

    pub(super) fn of_shard(&self, shard: ShardId) -> Option<Arc<Self>> {
        self.shards.lock().unwrap_or_else(PoisonError::into_inner).get(&shard).cloned()
    }
}

/// Returns `true` for a listing whose details the home does not know for other shards.
fn can_span_shards(request: &Request) -> bool {
    let Request::Read(ReadRequest::Inspect(inspect)) = request else { return false };
    matches!(inspect.selector, StreamSelector::Page { .. })
        && matches!(inspect.detail, StreamDetail::Contents { .. } | StreamDetail::LocalBytes)
}

impl LocalState {
    /// Returns a local client's request if the caller must execute it on this shard. A change of a
    /// subscription is also copied to the proxy.
    ///
    /// Returns `None` if the request can involve other shards and has gone to the proxy, or if it
    /// was dropped during a handover, which is a planned change of the leader.
    pub(super) fn route(
        &mut self,
        conn: ConnId,
        id: RequestId,
        request: Request,
    ) -> Option<Request> {
        let is_clustered = self.sink.gate.is_some();
        if !is_clustered {
            return Some(request);
        }
        // A handover is storing the queues in memory, which would miss this change. The request
        // fails with the kernel, like any other in flight.
        let (dispatcher, _) = self.dispatcher_and_sink();
        let can_change_queues =
            broker::is_routed_write(&request) || matches!(request, Request::Queue(_));
        if can_change_queues && dispatcher.tenants().is_frozen() {
            return None;
        }
        if can_span_shards(&request) {
            self.forward(conn, id, request);
            return None;
        }

        self.copy_subscription_change(conn, &request);
        Some(request)
    }

    /// Repeats a subscribe or unsubscribe request on the client's proxy, so that consumers on other
    /// shards can deliver to the client too. A proxy that is not open yet gets the recorded
    /// subscriptions when it opens.
    #[inline]
    fn copy_subscription_change(&mut self, conn: ConnId, request: &Request) {
        let Some(client) = self.sink.find(conn) else { return };
        let proxy = &mut client.proxy;
        let copy = if let Request::Session(SessionRequest::Subscribe(subscribe)) = request {
            proxy.subscriptions.insert(subscribe.number, copy_subscription(subscribe));
            Request::Session(SessionRequest::Subscribe(copy_subscription(subscribe)))
        } else if let Request::Session(SessionRequest::Unsubscribe(number)) = request {
            proxy.subscriptions.remove(number);
            Request::Session(SessionRequest::Unsubscribe(*number))
        } else {
            return;
        };

        if proxy.is_open {
            self.sink.send_to_proxy(conn, ProxyCommand::Request(None, copy));
        }
    }

    /// Passes the requests that the brokers have returned to the proxies.
    pub(super) fn forward_moved(&mut self) {
        while let Some((conn, id, request)) = self.sink.routing.moved.pop_front() {
            self.forward(conn, id, *request);
        }
    }

    /// Sends a request to the client's proxy, and opens that first if needed.
    fn forward(&mut self, conn: ConnId, id: RequestId, request: Request) {
        let Self { dispatcher, sink } = self;
        if sink.find(conn).is_some_and(|client| !client.proxy.is_open)
            && let Some(tenants) = dispatcher.get_mut()
        {
            // Ask for the client's login, which opens the proxy. The brokers answer during this
            // call with a notice, from which `send_routed` sets `proxy.login`.
            tenants.request(read_clocks(), conn, None, ShardRequest::DescribeLogin.into(), sink);
        }

        let Some(proxy) = sink.find(conn).map(|client| &mut client.proxy) else { return };
        let mut commands = Vec::new();
        if let Some(login) = proxy.login.take() {
            proxy.is_open = true;
            commands.push(ProxyCommand::Open(*login));
            for subscription in proxy.subscriptions.values() {
                let subscribe = SessionRequest::Subscribe(copy_subscription(subscription));
                commands.push(ProxyCommand::Request(None, Request::Session(subscribe)));
            }
        }
        if !proxy.is_open {
            // The brokers have supplied no login, so the proxy could not be opened.
            sink.push_reply(conn, id, Reply::Error(RequestError::ShardUnavailable));
            return;
        }

        commands.push(ProxyCommand::Request(Some(id), request));
        for command in commands {
            sink.send_to_proxy(conn, command);
        }
    }
}

impl LocalSink {
    /// Returns `true` if the output for a connection must go to [`Self::send_routed`].
    pub(super) fn is_routed(&self, conn: ConnId) -> bool {
        if conn.worker == self.worker { self.gate.is_some() } else { self.shard != ShardId::META }
    }

    /// Sends output to another worker with its shard, or to a local client unless it concerns routing.
    pub(super) fn send_routed(&mut self, conn: ConnId, output: Output) {
        if conn.worker != self.worker {
            let (message, bytes) = WorkerMessage::of_shard(self.shard, conn, output);
            self.post(conn, message, bytes);
            return;
        }

        match output {
            Output::Reply(id, Reply::Moved(_, request)) => {
                self.routing.moved.push_back((conn, id, request));
            }
            Output::Notice(Notice::Shard(notice)) => {
                if let (ShardNotice::Login(login), Some(client)) = (*notice, self.find(conn)) {
                    client.proxy.login = Some(Box::new(login));
                }
            }
            output @ (Output::Delivery(_) | Output::Reply(..) | Output::Notice(_)) => {
                self.send_gated(conn, output);
            }
        }
    }

    pub(super) fn close_proxy(&self, conn: ConnId, proxy: &Proxy) {
        if proxy.is_open {
            self.send_to_proxy(conn, ProxyCommand::Close);
        }
    }

    fn send_to_proxy(&self, conn: ConnId, command: ProxyCommand) {
        // The index of the local clients is the number of workers.
        let worker = (conn.slot as usize).checked_rem(usize::from(self.worker)).unwrap_or(0);
        let message = WorkerMessage::ShardConnection(
            self.shard,
            Box::new(ShardConnectionCommand::Proxy(conn, command)),
        );
        self.worker_queues.send(worker, &mut vec![message], MESSAGE_OVERHEAD);
    }
}
