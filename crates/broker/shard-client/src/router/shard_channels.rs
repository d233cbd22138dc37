//! The router's own connections: the watchers of the placements, and the shard channels between
//! kernels.
//!
//! The first worker on the leader of a shard keeps a shard channel to every other data shard. A
//! shard channel is one connection id on two shards, and the router copies the messages of each end
//! to the other one.
//!
//! A kernel is the set of brokers and services of one shard, and runs on that shard's leader. A
//! placement names the shard of each partition of a stream.

use std::net::Ipv4Addr;
use std::time::Instant;

use broker_api::{
    ConnId, Notice, PlacementChange, Reply, RequestId, ShardId, ShardNotice, ShardRequest,
};

use super::ShardRouter;
use super::output::RECONNECT_DELAY;
use super::path::{Context, Event};
use super::used_shards::RepeatedBy;
use crate::client::Client;
use crate::worker::Output;

/// The shard channel from a shard that this node leads to another one.
#[derive(Debug)]
pub(super) struct ShardChannel {
    from: ShardId,
    to: ShardId,
    state: ShardChannelState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShardChannelState {
    Open(ConnId),
    /// The shard channel is not opened again before this time.
    Closed(Instant),
}

fn internal_client() -> Client {
    let client = Client::new((Ipv4Addr::LOCALHOST, 0).into(), 0);
    Client { protocol: Client::INTERNAL, requires_login: true, ..client }
}

/// Returns `true` if an event means that a connection of the router cannot continue.
fn is_end(event: &Event) -> bool {
    matches!(
        event,
        Event::Refused
            | Event::Output(
                Output::Reply(_, Reply::Error(_))
                    | Output::Notice(Notice::BrokerClosed | Notice::Kicked)
            )
    )
}

impl ShardRouter {
    /// Starts to watch the placements of an available shard, unless that has happened.
    pub(super) fn watch_placements(&mut self, cx: &mut Context<'_>, at: usize) {
        let path = self.paths.at(at);
        if path.watcher.is_some() || path.retry_at.is_some() {
            return;
        }
        let shard = path.shard;
        let conn = cx.worker.reserve();
        if !path.gateway.connect(cx.now, conn, internal_client()) {
            path.retry_at = Some(cx.now.instant + RECONNECT_DELAY);
            cx.worker.release(conn);
            return;
        }
        path.watcher = Some(conn);
        self.placements.begin_listing(shard);
        let request = ShardRequest::WatchPlacement.into();
        self.paths.request(cx, shard, conn, Some(RequestId(0)), request);
    }

    /// Opens the missing shard channels of the shards that this node leads.
    pub(super) fn poll_shard_channels(&mut self, cx: &mut Context<'_>) {
        // The first worker runs the shard channels for the whole node.
        if self.worker_index != 0 {
            return;
        }

        // Add entries if a shard is new. With n data shards there are n * n channels: n from shard
        // 0, and n - 1 from each data shard.
        let data_shards = self.paths.len() - 1;
        if self.shard_channels.len() != data_shards * data_shards {
            self.add_shard_channels(cx.now.instant);
        }

        for index in 0..self.shard_channels.len() {
            let ShardChannel { from, to, state } = self.shard_channels[index];
            let ShardChannelState::Closed(retry_at) = state else { continue };
            // A gateway has an epoch only if this node leads the shard.
            let Some(epoch) = self.gateway(from).and_then(|gateway| gateway.epoch()) else {
                continue;
            };
            if !self.paths.is_available(to) {
                continue;
            }

            if retry_at <= cx.now.instant {
                self.open_shard_channel(cx, index, epoch);
            } else {
                self.poll_again_at(retry_at);
            }
        }
    }

    /// Adds an entry for each pair of a shard and another data shard that has none.
    fn add_shard_channels(&mut self, now: Instant) {
        let shards: Vec<_> = self.shards().collect();
        for from in shards.iter().copied() {
            for to in shards[1..].iter().copied().filter(|to| *to != from) {
                let position = self
                    .shard_channels
                    .binary_search_by_key(&(from, to), |channel| (channel.from, channel.to));
                if let Err(index) = position {
                    let state = ShardChannelState::Closed(now);
                    self.shard_channels.insert(index, ShardChannel { from, to, state });
                }
            }
        }
    }

    fn open_shard_channel(&mut self, cx: &mut Context<'_>, index: usize, epoch: u64) {
        let ShardChannel { from, to, .. } = self.shard_channels[index];
        let conn = cx.worker.reserve();
        self.shard_channels[index].state = ShardChannelState::Open(conn);

        // The initiator sends at once, so the other end opens first.
        for (shard, peer) in [(to, from), (from, to)] {
            let is_initiator = shard == from;
            if !self.paths.connect(cx.now, shard, conn, internal_client(), RepeatedBy::Router) {
                return self.close_shard_channel(cx, index);
            }
            let request = ShardRequest::OpenPipe { peer, is_initiator, epoch }.into();
            self.paths.request(cx, shard, conn, Some(RequestId(0)), request);
        }
    }

    fn close_shard_channel(&mut self, cx: &mut Context<'_>, index: usize) {
        let shard_channel = &mut self.shard_channels[index];
        let until = cx.now.instant + RECONNECT_DELAY;
        if let ShardChannelState::Open(conn) =
            std::mem::replace(&mut shard_channel.state, ShardChannelState::Closed(until))
        {
            tracing::debug!(from = %shard_channel.from, to = %shard_channel.to, "shard channel closed");
            for shard in [shard_channel.from, shard_channel.to] {
                self.paths.disconnect(cx, shard, conn);
            }
            cx.worker.release(conn);
            self.poll_again_at(until);
        }
    }

    /// Handles an event of a watcher or a shard channel. Ignores that of a closed connection.
    #[inline]
    pub(super) fn on_internal_event(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        event: Event,
    ) {
        if self.paths.get(shard).is_some_and(|path| path.watcher == Some(conn)) {
            return self.on_watcher_event(cx, shard, conn, event);
        }

        let Some(index) = self
            .shard_channels
            .iter()
            .position(|shard_channel| shard_channel.state == ShardChannelState::Open(conn))
        else {
            return;
        };
        if is_end(&event) {
            self.close_shard_channel(cx, index);
        } else if let Event::Output(Output::Notice(Notice::Shard(notice))) = event
            && let ShardNotice::Pipe(message) = *notice
        {
            // Pass the message to the other end at once, even if that shard is congested. That is
            // safe because the kernels limit what is in a shard channel.
            let ShardChannel { from, to, .. } = self.shard_channels[index];
            let other = if shard == from { to } else { from };
            self.paths.request(cx, other, conn, None, ShardRequest::Pipe(message).into());
        }
    }

    /// Handles an event of a watcher, the connection on which a shard reports its placements. It
    /// applies the reported changes. If the connection has ended, it schedules a new one.
    fn on_watcher_event(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        event: Event,
    ) {
        if is_end(&event) {
            let retry_at = cx.now.instant + RECONNECT_DELAY;
            if let Some(path) = self.paths.get_mut(shard) {
                path.watcher = None;
                path.retry_at = Some(retry_at);
            }
            self.paths.disconnect(cx, shard, conn);
            cx.worker.release(conn);
            self.poll_again_at(retry_at);
        } else if let Event::Output(Output::Notice(Notice::Shard(notice))) = event
            && let ShardNotice::Placement { tenant, changes, is_complete } = *notice
        {
            for change in changes {
                // A push consumer now delivers to this subject, so its shard needs the matching
                // subscriptions.
                if let PlacementChange::PushSubject(subject, true) = &change {
                    self.mirror_subscribers(cx, shard, tenant, subject);
                }
                self.placements.apply(shard, tenant, change);
            }
            if is_complete {
                self.placements.end_listing(shard);
            }
        }
    }
}
