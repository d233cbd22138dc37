//! Clients that check what they see when another node fails or stops (ADR 169).
//!
//! They never give up a connection by themselves, and come back at once when they lose one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use consensus::simulation::{elapsed, spawn};
use history::{Event, MessageId, Outcome};

use super::amqp::{self, ACK, CONFIRM_SELECT, TX_COMMIT, TX_SELECT};
use super::mqtt::{self, CLEAN, ID, SUBACK, SUBSCRIBE, SeenWills};
use super::{Client, Socket, id_of};
use crate::world::{Disruption, NODES, World};

const QUEUE: &str = "errands";
/// The number of deliveries that a consumer holds at all times. It is below its prefetch limit.
const HELD: usize = 2;

const DELIVERIES: &str = "deliveries to bystanders";
const COMMITS: &str = "AMQP commits";
/// The counters that show the progress of the clients.
pub(crate) const COUNTERS: [&str; 2] = [DELIVERIES, COMMITS];

/// Starts two clients of each kind.
pub(crate) fn start(world: &World) {
    let client = |name: &str| Client::new(world, name);
    let queue = Queue { is_single_active: world.below(2) == 0, holders: Arc::default() };
    let wills = SeenWills::default();
    client("errand-reader").declare_reader(QUEUE, false);
    spawn(mqtt::watch_wills(client("bystander-wills"), wills.clone()));

    for number in 0..2 {
        spawn(consume(client("errand-reader"), queue.clone()));
        spawn(publish(client(&format!("errands-{number}")), queue.clone()));
        spawn(commit(client(&format!("commits-{number}")), queue.clone()));
        spawn(stay_online(client(&format!("bystander-{number}")), wills.clone()));
    }
}

/// The node of a connection, and the time at which it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Origin {
    node: usize,
    since: Duration,
}

impl Origin {
    /// Returns the latest fault of the node, if the connection has existed during it.
    fn disruption(self, world: &World) -> Option<Disruption> {
        world.state().machines[self.node].disruption.filter(|it| self.since <= it.until)
    }

    /// Reports the end of the connection, unless its own node is the cause.
    fn check_end(self, client: &Client) {
        if self.disruption(&client.world).is_none() {
            client.fatal(format!("the fault of another node has ended a connection to {self:?}"));
        }
    }
}

/// Connects to a random node that runs.
async fn connect(client: &Client, protocol: &'static str) -> (Socket, Origin) {
    let world = &client.world;
    loop {
        let node = world.below(NODES);
        if let Some(mut socket) = client.try_connect(protocol, Some(node)).await {
            socket.read_timeout = Duration::from_secs(3_600);
            return (socket, Origin { node, since: elapsed() });
        }
    }
}

#[derive(Clone)]
struct Queue {
    is_single_active: bool,
    /// The connection that has each unacknowledged message.
    holders: Arc<Mutex<BTreeMap<MessageId, Origin>>>,
}

impl Queue {
    /// Connects, declares the queue and calls a method. A fault can end any of these steps.
    async fn open(
        &self,
        client: &Client,
        method: amqp::MethodId,
        arguments: &[&[u8]],
    ) -> (Socket, Origin) {
        loop {
            let (mut socket, origin) = connect(client, "amqp").await;
            if amqp::open_queue(&mut socket, QUEUE, self.is_single_active).await.is_some()
                && amqp::call(&mut socket, 1, method, arguments).await.is_some()
            {
                return (socket, origin);
            }
        }
    }

    /// Records a delivery, and checks it against those that the consumers still hold.
    fn on_delivery(&self, client: &Client, id: MessageId, is_redelivered: bool, origin: Origin) {
        let mut holders = self.holders.lock().expect("no task panics under this lock");
        holders.retain(|_, holder| holder.disruption(&client.world).is_none());

        // A message that was stored twice comes again without the flag, unless a failover follows.
        let was_repeated = client.world.state().repeated_publishes.contains(&id);
        if is_redelivered && !was_repeated && holders.contains_key(&id) {
            client.fatal(format!("{id} was delivered again, although {:?} has it", holders[&id]));
        }
        // The deliveries to a node that is paused arrive late.
        if self.is_single_active
            && origin.disruption(&client.world).is_none()
            && let Some(active) = holders.values().find(|holder| **holder != origin)
        {
            client.fatal(format!("{origin:?} has replaced the active consumer {active:?}"));
        }
        holders.insert(id, origin);
    }

    fn on_acknowledged(&self, id: &MessageId) {
        self.holders.lock().expect("no task panics under this lock").remove(id);
    }
}

/// Consumes the queue, and acknowledges each message only after later ones have arrived.
async fn consume(client: Client, queue: Queue) {
    loop {
        let (mut socket, origin) = queue.open(&client, amqp::QOS, &[&amqp::PREFETCH_LIMIT]).await;
        if amqp::start_consumer(&mut socket, QUEUE).await.is_some() {
            let mut held = VecDeque::new();
            while let Some(delivery) = amqp::next_delivery(&mut socket).await {
                let id = id_of(&delivery.body);
                client.receive(QUEUE, &delivery.body, None);
                client.world.count(DELIVERIES);
                queue.on_delivery(&client, id.clone(), delivery.is_redelivered, origin);

                held.push_back((id, delivery.tag));
                if held.len() > HELD
                    && let Some((id, tag)) = held.pop_front()
                {
                    queue.on_acknowledged(&id);
                    let is_multiple = client.world.below(2) == 0;
                    amqp::acknowledge(&socket, tag, is_multiple);
                }
            }
        }
        origin.check_end(&client);
    }
}

/// Publishes persistent messages, and waits for the confirm of each.
async fn publish(client: Client, queue: Queue) {
    client.declare_producer(false);
    loop {
        let (mut socket, origin) = queue.open(&client, CONFIRM_SELECT, &[&[0]]).await;
        loop {
            client.think(600).await;
            let number = client.send(QUEUE, None);
            let publish = amqp::PublishInFlight::send(&client, &socket, QUEUE, number);
            if amqp::expect(&mut socket, ACK).await.is_none() {
                break;
            }
            publish.on_confirmed(&client);
        }
        origin.check_end(&client);
    }
}

/// Commits transactions of two messages.
async fn commit(client: Client, queue: Queue) {
    let world = &client.world;
    let producer = || client.name.clone();
    client.declare_producer(true);
    loop {
        let (mut socket, origin) = queue.open(&client, TX_SELECT, &[]).await;
        let mut outcome = Outcome::Ok;
        while outcome == Outcome::Ok {
            client.think(600).await;
            world.record(Event::Begin { producer: producer() });
            for _ in 0..2 {
                amqp::send_persistent(&client, &socket, QUEUE, client.send(QUEUE, None));
            }

            world.record(Event::Commit { producer: producer() });
            let is_answered = amqp::call(&mut socket, 1, TX_COMMIT, &[]).await.is_some();
            // A planned stop answers every commit that it executes.
            let has_stopped =
                origin.disruption(world).is_some_and(|it| it.is_planned && !it.has_ended());
            outcome = match (is_answered, has_stopped) {
                (true, _) => Outcome::Ok,
                (false, true) => Outcome::Failed,
                (false, false) => Outcome::Unknown,
            };
            world.record(Event::Committed { producer: producer(), outcome });
            world.count(if is_answered { COMMITS } else { "unanswered AMQP commits" });
        }
    }
}

/// Keeps a clean session with a will and a QoS 1 subscription, which no failover keeps. The will of a
/// connection may be published only if its own node has failed.
async fn stay_online(client: Client, wills: SeenWills) {
    let mut forbidden: Vec<String> = Vec::new();
    loop {
        let (mut socket, origin) = connect(&client, "mqtt").await;
        let will = client.world.next_id().to_string();
        if mqtt::connect_with_will(&client, &mut socket, CLEAN, &will).await.is_none() {
            continue;
        }
        mqtt::send(&socket, SUBSCRIBE, &[&ID, &mqtt::string(&client.name), &[1]]);
        let is_subscribed = mqtt::expect(&mut socket, SUBACK).await.is_some();

        // No message arrives, so this ends with the connection.
        let end = async {
            if is_subscribed {
                mqtt::receive(&mut socket).await;
            }
        };
        tokio::select! {
            biased;
            () = end => {}
            will = wills.await_any(&forbidden) => {
                client.fatal(format!("the will {will} was published, although its client is back"));
                return;
            }
        }

        if origin.disruption(&client.world).is_none_or(|it| it.is_planned) {
            client.world.count("devices that the cluster has disconnected");
            forbidden.push(will);
        }
    }
}
