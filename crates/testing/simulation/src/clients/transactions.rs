//! A Kafka producer whose transactions have one record in each partition of a topic.

use bytes::Buf;
use consensus::simulation::sleep;
use history::{Event, Outcome};

use super::kafka::{self, INIT_PRODUCER_ID, ONE, Partition, Producer, call, string};
use super::{Client, Socket};

pub(super) const TOPIC: &str = "ledger";
/// The names of the partitions in the history. The number of a message, modulo three, is its partition.
pub(super) const SUBJECTS: [&str; 3] = ["ledger-0", "ledger-1", "ledger-2"];

const ADD_PARTITIONS_TO_TXN: [i16; 2] = [24, 0];
const END_TXN: [i16; 2] = [26, 0];

/// INVALID_PRODUCER_EPOCH, INVALID_TXN_STATE, INVALID_PRODUCER_ID_MAPPING and PRODUCER_FENCED. A
/// timeout or a late request of an abandoned connection causes them.
const FENCED: [i16; 4] = [47, 48, 49, 90];
/// OUT_OF_ORDER_SEQUENCE_NUMBER and UNKNOWN_PRODUCER_ID.
const SEQUENCE_LOST: [i16; 2] = [45, 59];

/// The counters of the transactions that have ended.
const COMMITTED: [&str; 3] = [
    "transactions committed on one shard",
    "transactions committed across shards",
    "transactions committed across shards and a failover",
];
const ABORTED: [&str; 3] = [
    "transactions aborted on one shard",
    "transactions aborted across shards",
    "transactions aborted across shards and a failover",
];

enum Step<'a> {
    AddPartitions,
    Produce(Partition, &'a [u8]),
    End { commits: bool },
}

/// One epoch of the producer.
struct Instance<'a> {
    client: &'a Client,
    socket: Socket,
    producer: Producer,
    /// `true` if a request may still be on its way. In these versions of the protocol it could end
    /// the next transaction (KIP-890), so the producer changes its epoch first.
    has_repeated: bool,
}

pub(super) async fn produce(client: Client) {
    client.declare_producer(true);
    kafka::create_topic(&client, TOPIC, SUBJECTS.len() as u32).await;
    loop {
        let Some(mut instance) = Instance::start(&client).await else { continue };
        while !instance.has_repeated {
            client.think(500).await;
            if instance.transact().await.is_none() {
                break;
            }
        }
    }
}

impl<'a> Instance<'a> {
    /// Gets a new epoch, which ends the transaction of the previous one.
    async fn start(client: &'a Client) -> Option<Self> {
        let mut socket = client.connect("kafka", None).await;
        let parts: [&[u8]; 2] = [&string(&client.name), &60_000_i32.to_be_bytes()];
        let mut answer = call(&mut socket, INIT_PRODUCER_ID, &parts).await?.slice(4..);
        (answer.get_i16() == 0).then(|| {
            let id = answer.get_i64();
            let epoch = answer.get_i16();
            let producer = Producer { id, epoch, sequence: 0, is_transactional: true };
            Self { client, socket, producer, has_repeated: false }
        })
    }

    /// Commits, aborts or abandons one transaction. Returns `None` unless it has ended.
    async fn transact(&mut self) -> Option<()> {
        let client = self.client;
        let world = &self.client.world;
        let producer = || client.name.clone();
        world.record(Event::Begin { producer: producer() });

        let kernels = world.kernels();
        let count = |[single, sharded, interrupted]: [&'static str; 3]| match world.data_shards {
            1 => world.count(single),
            _ if world.kernels() == kernels => world.count(sharded),
            _ => world.count(interrupted),
        };

        let numbers = SUBJECTS.map(|_| client.send_to_one_of(&SUBJECTS, None));
        self.complete(Step::AddPartitions).await?;
        let batches = numbers.map(|number| {
            let partition = Partition(TOPIC, (number % SUBJECTS.len() as u64) as u32);
            (partition, kafka::encode_batch(&client.payload(number), self.producer))
        });
        self.producer.sequence += 1;

        let is_healed = world.state().is_healed;
        if world.bucket_streams.is_some() && !is_healed && world.below(2) == 0 {
            return self.abort_during(&batches).await.inspect(|()| count(ABORTED));
        }
        for (partition, batch) in &batches {
            self.complete(Step::Produce(*partition, batch)).await?;
        }
        // The transaction stays open for a while, so that it overlaps others and moves.
        sleep(world.millis(0..1_500)).await;

        let is_healed = world.state().is_healed;
        match if is_healed { 2 } else { world.below(8) } {
            0 => {
                world.count("transactions abandoned");
                None
            }
            1 => self.complete(Step::End { commits: false }).await.inspect(|()| count(ABORTED)),
            _ => {
                world.record(Event::Commit { producer: producer() });
                self.complete(Step::End { commits: true }).await?;
                world.record(Event::Committed { producer: producer(), outcome: Outcome::Ok });
                count(COMMITTED);
                Some(())
            }
        }
    }

    /// Aborts while its batches can still wait for their upload, as a producer does whose requests
    /// have timed out. The markers must not overtake them.
    async fn abort_during(&mut self, batches: &[(Partition, Vec<u8>)]) -> Option<()> {
        let world = &self.client.world;
        let mut writer = self.client.connect("kafka", None).await;
        for (partition, batch) in batches {
            kafka::send_produce(&writer, Some(&self.client.name), *partition, batch);
        }
        sleep(world.millis(0..30)).await;
        self.complete(Step::End { commits: false }).await?;

        // A batch without a success could still join the next transaction of this epoch.
        for (partition, _) in batches {
            kafka::receive_produced(&mut writer, *partition).await?.ok()?;
        }
        world.count("transactions aborted with batches in flight");
        Some(())
    }

    /// Repeats a request, on any node, until it succeeds or the producer is fenced.
    async fn complete(&mut self, step: Step<'_>) -> Option<()> {
        loop {
            match self.attempt(&step).await {
                Some(0) => return Some(()),
                Some(code) if FENCED.contains(&code) => {
                    self.client.world.note(format!("a transaction was fenced with error {code}"));
                    return None;
                }
                Some(code) if SEQUENCE_LOST.contains(&code) => {
                    self.client.fatal(format!("error {code} in a transaction"));
                    return None;
                }
                code => {
                    tracing::info!("a request of a transaction has the result {code:?}");
                    self.socket = self.client.connect("kafka", None).await;
                    self.has_repeated = true;
                }
            }
        }
    }

    /// Returns the error code.
    async fn attempt(&mut self, step: &Step<'_>) -> Option<i16> {
        let socket = &mut self.socket;
        let name = &self.client.name;
        let producer = self.producer;
        let prefix =
            [&string(name)[..], &producer.id.to_be_bytes(), &producer.epoch.to_be_bytes()].concat();
        match *step {
            Step::AddPartitions => {
                let count = SUBJECTS.len() as u32;
                let list: Vec<_> =
                    [count].into_iter().chain(0..count).flat_map(u32::to_be_bytes).collect();
                let parts: [&[u8]; 4] = [&prefix, &ONE, &string(TOPIC), &list];
                let answer = call(socket, ADD_PARTITIONS_TO_TXN, &parts).await?;
                // The response ends with an index and an error code for each partition.
                let results = answer.rchunks(6).take(SUBJECTS.len());
                results.map(|result| (&result[4..]).get_i16()).max_by_key(|code| *code != 0)
            }
            Step::Produce(partition, batch) => {
                Some(kafka::produce(socket, Some(name), partition, batch).await?.err().unwrap_or(0))
            }
            Step::End { commits } => {
                let answer = call(socket, END_TXN, &[&prefix, &[u8::from(commits)]]).await?;
                Some(answer.slice(4..).get_i16())
            }
        }
    }
}
