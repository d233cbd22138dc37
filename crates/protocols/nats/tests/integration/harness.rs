//! Runs scripts with several NATS clients against a minimal broker, without sockets.
//!
//! ```text
//! a> SUB foo 1        client a sends this line; consecutive lines arrive in one read
//! a< MSG foo 1 2      the next line that client a must have received
//! wait 120            the clock advances by this many seconds
//! mqtt foo hi         another protocol publishes; see `TestBroker::publish`
//! ```
//!
//! A client connects with its first line. `a< INFO` matches any INFO line.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{
    Close, ConnId, Delivery, Input, Matched, Message, Node, Now, Outbox, Peer, Protocol, Published,
    Reply, Request, RequestError, RequestId, Session, SessionRequest, Subscribe,
};
use bytes::{Bytes, BytesMut};
use model::limits::Limits;
use model::record::{Address, Record};
use nats::Nats;

/// One client of a script.
pub(crate) struct Client {
    session: Box<dyn Session>,
    conn: ConnId,
    buffer: BytesMut,
    /// The output that the script has not checked yet.
    pub(crate) output: String,
    /// The reason why the connection was closed.
    pub(crate) closed: Option<Close>,
    paused: bool,
}

/// A minimal broker with its clients.
pub(crate) struct TestBroker {
    start: Instant,
    now: Now,
    clients: BTreeMap<String, Client>,
    subscriptions: Vec<(ConnId, Subscribe)>,
    limits: Limits,
    /// If set, every subscription and publish is rejected with this error.
    pub(crate) reject_with: Option<RequestError>,
    /// Whether new connections must authenticate.
    pub(crate) auth_required: bool,
    /// Whether new connections are on a node of a cluster.
    pub(crate) is_clustered: bool,
    /// The number of requests that had an id.
    pub(crate) replies: usize,
    /// The published messages, in order.
    pub(crate) published: Vec<(Address, Record)>,
    /// The reply alias of messages from other protocols.
    pub(crate) alias: Option<&'static str>,
}

type Feed<'a> =
    Box<dyn FnOnce(&mut dyn Session, Now, &mut BytesMut, &mut Outbox) -> Result<(), Close> + 'a>;

enum Event {
    Reply(RequestId, Reply),
    Delivery(Delivery),
}

impl TestBroker {
    pub(crate) fn new() -> Self {
        Self::with_limits(Limits::default())
    }

    pub(crate) fn with_limits(limits: Limits) -> Self {
        let start = Instant::now();
        Self {
            start,
            now: Now { instant: start, unix_ms: 1_000_000 },
            clients: BTreeMap::new(),
            subscriptions: Vec::new(),
            limits,
            reject_with: None,
            auth_required: false,
            is_clustered: false,
            replies: 0,
            published: Vec::new(),
            alias: None,
        }
    }

    /// Runs a script in the notation of the module documentation.
    pub(crate) fn run(&mut self, script: &str) {
        let mut lines = script.lines().map(str::trim_start).filter(|l| !l.is_empty()).peekable();
        while let Some(line) = lines.next() {
            if let Some(seconds) = line.strip_prefix("wait ") {
                self.wait(Duration::from_secs(seconds.trim().parse().expect("seconds")));
            } else if let Some(rest) = line.strip_prefix("mqtt ") {
                let (subject, payload) = rest.split_once(' ').expect("subject and payload");
                let value = Some(Bytes::copy_from_slice(payload.as_bytes()));
                self.publish(subject, Record { value, ..Record::default() });
            } else if let Some((name, text)) = line.split_once("> ") {
                let mut bytes = format!("{text}\r\n");
                while let Some(more) = lines.next_if(|l| l.starts_with(&format!("{name}>"))) {
                    bytes.push_str(more[name.len() + 1..].strip_prefix(' ').unwrap_or_default());
                    bytes.push_str("\r\n");
                }
                self.send(name, bytes.as_bytes());
            } else {
                let (name, want) = line.split_once('<').expect("a line of the notation");
                let want = want.strip_prefix(' ').unwrap_or(want);
                self.expect(name, want, script);
            }
        }
        for (name, client) in &self.clients {
            assert!(client.output.is_empty(), "{name} also got {:?} in\n{script}", client.output);
        }
    }

    fn expect(&mut self, name: &str, want: &str, script: &str) {
        let client = self.clients.get_mut(name).expect("a client that was named before");
        let end = client.output.find("\r\n").map_or(client.output.len(), |end| end + 2);
        let rest = client.output.split_off(end);
        let got = std::mem::replace(&mut client.output, rest);
        let got = got.trim_end_matches("\r\n");
        let got = if want == "INFO" { got.split(' ').next().unwrap_or(got) } else { got };
        assert_eq!(got, want, "to {name}; then {:?} in\n{script}", client.output);
    }

    /// Connects a client and discards its INFO.
    pub(crate) fn open(&mut self, name: &str) {
        let slot = u32::try_from(self.clients.len()).expect("few clients");
        let conn = ConnId { worker: 0, slot, generation: 0 };
        let mut node = Node {
            cluster_id: "AAAAAAAAAAAAAAAAAAAAAA".to_owned(),
            limits: self.limits,
            ..Node::default()
        };
        if self.is_clustered {
            node.topology = broker_api::CurrentTopology::pending();
            node.topology.set(broker_api::Topology::default());
        }
        let peer = Peer {
            remote: SocketAddr::from((Ipv4Addr::LOCALHOST, 50_000)),
            local: SocketAddr::from((Ipv4Addr::LOCALHOST, 4222)),
            listener_port: 4222,
            seed: broker_api::Seed([0; 32]),
            conn,
            auth_required: self.auth_required,
            encrypted: false,
            node: Arc::new(node),
        };
        let client = Client {
            session: Nats::default().open(self.now, peer),
            conn,
            buffer: BytesMut::new(),
            output: String::new(),
            closed: None,
            paused: false,
        };
        self.clients.insert(name.to_owned(), client);
        self.input(name, Box::new(|session, now, _, out| session.handle(now, Input::Opened, out)));
        let output = self.take_output(name);
        assert!(output.starts_with("INFO {") && output.ends_with("} \r\n"), "{output:?}");
    }

    /// Removes and returns the unchecked output of a client.
    pub(crate) fn take_output(&mut self, name: &str) -> String {
        std::mem::take(&mut self.clients.get_mut(name).expect("an open client").output)
    }

    /// Returns the reason why a client's connection was closed.
    pub(crate) fn closed(&self, name: &str) -> Option<&Close> {
        self.clients.get(name).expect("an open client").closed.as_ref()
    }

    /// Sends bytes from a client, connecting it first if necessary.
    pub(crate) fn send(&mut self, name: &str, bytes: &[u8]) {
        if !self.clients.contains_key(name) {
            self.open(name);
        }
        let client = self.clients.get_mut(name).expect("just opened");
        client.buffer.extend_from_slice(bytes);
        self.feed(name);
    }

    fn feed(&mut self, name: &str) {
        self.input(
            name,
            Box::new(|session, now, buffer, out| session.handle(now, Input::Bytes(buffer), out)),
        );
    }

    /// Passes a notice from the broker to a client's session.
    pub(crate) fn notice(&mut self, name: &str, notice: broker_api::Notice) {
        self.input(
            name,
            Box::new(|session, now, _, out| session.handle(now, Input::Notice(notice), out)),
        );
    }

    fn wait(&mut self, time: Duration) {
        let end = self.now.instant + time;
        loop {
            let due = self
                .clients
                .iter()
                .filter(|(_, client)| client.closed.is_none())
                .filter_map(|(name, client)| Some((client.session.deadline()?, name.clone())))
                .min();
            match due {
                Some((deadline, name)) if deadline <= end => {
                    self.now.instant = deadline;
                    self.input(
                        &name,
                        Box::new(|session, now, _, out| session.handle(now, Input::Timeout, out)),
                    );
                }
                Some(_) | None => break,
            }
        }
        self.now.instant = end;
        self.now.unix_ms =
            1_000_000 + i64::try_from((end - self.start).as_millis()).expect("a short script");
    }

    /// Handles one input as the driver does: collects the output, executes the requests and
    /// delivers the results.
    fn input(&mut self, name: &str, feed: Feed<'_>) {
        let mut out = Outbox::new();
        let client = self.clients.get_mut(name).expect("an open client");
        assert!(client.closed.is_none(), "{name} is closed: {:?}", client.closed);
        out.set_pending(client.output.len(), self.limits.slow_consumer_bytes);
        let was_paused = client.paused;
        let ended = feed(&mut *client.session, self.now, &mut client.buffer, &mut out);
        client.output.push_str(&String::from_utf8_lossy(&out.take_bytes()));
        client.paused = out.take_pause();
        client.closed = ended.err();
        let conn = client.conn;
        let resume = was_paused && !client.paused && client.closed.is_none();
        let mut events = Vec::new();
        for (token, request) in out.requests.drain(..) {
            self.request(conn, token, request, &mut events);
        }
        for (conn, event) in events {
            let found = self.clients.iter().find(|(_, client)| client.conn == conn);
            let name = found.expect("events go to clients").0.clone();
            self.input(
                &name,
                Box::new(|session, now, _, out| match event {
                    Event::Reply(token, reply) => {
                        session.handle(now, Input::Reply(token, reply), out)
                    }
                    Event::Delivery(one) => session.handle(now, Input::Deliveries(&[one]), out),
                }),
            );
        }
        if resume {
            self.feed(name);
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "a core NATS session sends no other requests"
    )]
    fn request(
        &mut self,
        conn: ConnId,
        token: Option<RequestId>,
        request: Request,
        events: &mut Vec<(ConnId, Event)>,
    ) {
        self.replies += usize::from(token.is_some());
        let error = self.reject_with.clone();
        let reply = match request {
            Request::Session(SessionRequest::Subscribe(_)) | Request::Publish(_)
                if error.is_some() =>
            {
                Reply::Error(error.expect("just seen"))
            }
            Request::Session(SessionRequest::Subscribe(subscribe)) => {
                self.subscriptions
                    .retain(|(owner, old)| (*owner, old.number) != (conn, subscribe.number));
                self.subscriptions.push((conn, subscribe));
                Reply::Subscribed
            }
            Request::Session(SessionRequest::Unsubscribe(number)) => {
                self.subscriptions.retain(|(owner, old)| (*owner, old.number) != (conn, number));
                Reply::Done
            }
            Request::Session(SessionRequest::LimitSubscription { .. }) | Request::Shard(_) => {
                Reply::Done
            }
            Request::Publish(publish) => {
                self.published.push((publish.to.clone(), publish.record.clone()));
                let message = Arc::new(Message::new(publish.to, publish.record, Some(conn)));
                Reply::Published(Published { matched: self.route(&message, events), queues: 0 })
            }
            other => panic!("unexpected request from a NATS session: {other:?}"),
        };
        if let Some(token) = token {
            events.push((conn, Event::Reply(token, reply)));
        }
    }

    /// Delivers a message once per connection, with all matching subscriptions. The first member of
    /// a queue group receives the group's copy.
    fn route(&self, message: &Arc<Message>, events: &mut Vec<(ConnId, Event)>) -> u32 {
        let Address::Subject(exchange, subject) = &message.address else { return 0 };
        let mut groups = Vec::new();
        let mut receivers = BTreeMap::<ConnId, Vec<u32>>::new();
        for (conn, subscription) in &self.subscriptions {
            let own = subscription.no_local && message.publisher == Some(*conn);
            if own || subscription.exchange != *exchange || !subscription.filter.matches(subject) {
                continue;
            }
            if let Some(group) = &subscription.group {
                let group = (group, &subscription.filter);
                if groups.contains(&group) {
                    continue;
                }
                groups.push(group);
            }
            receivers.entry(*conn).or_default().push(subscription.number);
        }
        let mut matched = 0;
        for (conn, numbers) in receivers {
            matched += u32::try_from(numbers.len()).expect("few");
            let matched = match numbers[..] {
                [one] => Matched::One(one),
                _ => Matched::Many(numbers.into()),
            };
            let message = Arc::clone(message);
            let delivery = Delivery {
                message,
                matched,
                tag: None,
                redelivered: false,
                deliveries: None,
                retained: false,
                settled: false,
                queued: false,
            };
            events.push((conn, Event::Delivery(delivery)));
        }
        matched
    }

    /// Publishes as another protocol would, to a subject of the shared exchange in NATS syntax.
    pub(crate) fn publish(&mut self, subject: &str, record: Record) {
        let subject = model::render::nats::parse(subject.as_bytes()).expect("a literal subject");
        let message = Arc::new(Message::new(Address::shared(subject), record, None));
        if let Some(alias) = self.alias {
            let alias = model::render::nats::parse(alias.as_bytes()).expect("a literal subject");
            message.reply_alias.set(alias).expect("set once");
        }
        let mut events = Vec::new();
        self.route(&message, &mut events);
        for (conn, event) in events {
            let found = self.clients.iter().find(|(_, client)| client.conn == conn);
            let name = found.expect("events go to clients").0.clone();
            let Event::Delivery(one) = event else { panic!("a route gives deliveries only") };
            self.input(
                &name,
                Box::new(|session, now, _, out| {
                    session.handle(now, Input::Deliveries(&[one]), out)
                }),
            );
        }
    }
}

/// Runs one script against a new broker.
pub(crate) fn check(script: &str) {
    TestBroker::new().run(script);
}
