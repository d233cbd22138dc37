//! Pairs each request with the type of its result.
//!
//! [`Request`] and [`Reply`] are the data that travels. Code that awaits a result builds a [`Call`]
//! instead, so only this module knows which variant answers which request.

use bytes::Bytes;
use model::record::Record;
use security::{AccessPolicy, Change, ChangeError};

use crate::{
    AccessRequest, AckLevel, Acquire, Acquired, AddPartitions, Alter, Authenticate, Authenticated,
    Binding, ConsumerConfig, ConsumerError, ConsumerName, ConsumerOperation, ConsumerPage,
    ConsumerRequest, ConsumerState, ConsumerStatus, CoordinatorCommand, Declared, ExchangeStatus,
    FindPartition, FoundRecords, GetRecords, InspectStreams, Located, MoveStatus, Position,
    ProducerDetails, Publish, Published, Pull, Pulled, PurgeStream, PutMode, QueueRequest,
    QueueStatus, Read, ReadBookmark, ReadOutcome, ReadRequest, Reply, Request, RequestError,
    ServiceCall, ServiceRequest, SessionRequest, Stored, StoredBookmark, StreamDeclaration,
    StreamDetail, StreamPage, StreamPurged, StreamRef, StreamRequest, StreamSelector, StreamStatus,
    Tail, TailBatch, TargetPartition, WriteRecords, WriteRequest, Written,
};

/// A request whose result is a `T`. Only the constructors of this type can make such a pair.
///
/// A plain request converts to a `Call<Reply>`, for a caller that ignores the result or passes it on.
#[derive(Debug)]
#[must_use]
pub struct Call<T> {
    request: Request,
    reader: ReplyReader<T>,
}

/// Converts the reply to a [`Call`] to its result.
#[derive(Debug)]
pub struct ReplyReader<T>(fn(Reply) -> Result<T, RequestError>);

impl<T> ReplyReader<T> {
    /// Returns the result that a reply contains.
    ///
    /// # Errors
    ///
    /// Returns [`Reply::error`] if it has none.
    pub fn read(&self, reply: Reply) -> Result<T, RequestError> {
        (self.0)(reply)
    }
}

impl<T> Call<T> {
    fn new(request: impl Into<Request>, reader: ReplyReader<T>) -> Self {
        Self { request: request.into(), reader }
    }

    /// Returns the request to send, and the reader for its reply.
    pub fn into_parts(self) -> (Request, ReplyReader<T>) {
        (self.request, self.reader)
    }
}

impl<T> From<Call<T>> for Request {
    fn from(call: Call<T>) -> Self {
        call.request
    }
}

/// Builds the [`ReplyReader`] that accepts the replies which match a pattern.
macro_rules! reader {
    ($pattern:pat => $result:expr) => {
        ReplyReader(|reply| {
            let $pattern = reply else { return Err(reply.error().clone()) };
            Ok($result)
        })
    };
}

const ANY_SUCCESS: ReplyReader<Reply> =
    ReplyReader(|reply| if let Reply::Error(error) = reply { Err(error) } else { Ok(reply) });
const DECLARED_STREAM: ReplyReader<StreamStatus> =
    reader!(Reply::Declared(Declared::Stream(status)) => *status);
const ONE_CONSUMER: ReplyReader<ConsumerStatus> =
    reader!(Reply::Consumers(mut page) => page.consumers.pop().ok_or(ConsumerError::NotFound)?);

macro_rules! impl_from_plain {
    ($($request:ty),*) => {$(
        impl From<$request> for Call<Reply> {
            fn from(request: $request) -> Self {
                Self::new(request, ANY_SUCCESS)
            }
        }
    )*};
}

impl_from_plain!(
    Request,
    WriteRequest,
    ReadRequest,
    StreamRequest,
    SessionRequest,
    QueueRequest,
    AccessRequest,
    ServiceRequest
);

fn consumer_request(consumer: ConsumerName, operation: ConsumerOperation) -> Request {
    Request::Consumer(Box::new(ConsumerRequest { consumer, operation }))
}

impl Call<Option<Stored>> {
    /// Publishes a message with [`AckLevel::Captured`]. The result is `None` if no stream has
    /// captured it.
    pub fn publish_captured(mut publish: Publish) -> Self {
        publish.ack_level = AckLevel::Captured;
        let reader = ReplyReader(|reply| {
            let Reply::Stored(stored) = ANY_SUCCESS.read(reply)? else { return Ok(None) };
            Ok(Some(stored))
        });
        Self::new(Request::Publish(publish), reader)
    }
}

impl Call<Published> {
    /// Publishes a message whose level is not [`AckLevel::Captured`].
    pub fn publish(publish: Publish) -> Self {
        debug_assert_ne!(publish.ack_level, AckLevel::Captured, "use publish_captured");
        Self::new(Request::Publish(publish), reader!(Reply::Published(published) => published))
    }
}

impl Call<Written> {
    /// Stores several records and a bookmark atomically.
    pub fn write_records(write: WriteRecords) -> Self {
        Self::new(
            WriteRequest::Records(Box::new(write)),
            reader!(Reply::Written(written) => written),
        )
    }
}

impl Call<StreamPurged> {
    /// Permanently removes records from a partition.
    pub fn purge_stream(purge: PurgeStream) -> Self {
        Self::new(WriteRequest::Purge(purge), reader!(Reply::StreamPurged(purged) => purged))
    }
}

impl Call<TargetPartition> {
    /// Finds the partition that stores a subject.
    pub fn find_partition(find: FindPartition) -> Self {
        Self::new(WriteRequest::FindPartition(find), reader!(Reply::Partition(found) => found))
    }
}

impl Call<Option<StoredBookmark>> {
    /// Reads a bookmark of a partition, if it exists.
    pub fn read_bookmark(read: ReadBookmark) -> Self {
        Self::new(WriteRequest::ReadBookmark(read), reader!(Reply::Bookmark(found) => found))
    }
}

impl Call<Vec<ReadOutcome>> {
    /// Reads batches from partitions. The outcomes have the order of the items.
    pub fn read(read: Read) -> Self {
        Self::new(ReadRequest::Batches(read), reader!(Reply::Read(outcomes) => outcomes))
    }
}

impl Call<TailBatch> {
    /// Waits for the records after a position. A call that its connection cancels fails with
    /// [`RequestError::UnknownOutcome`].
    pub fn tail(tail: Tail) -> Self {
        Self::new(ReadRequest::Tail(tail), reader!(Reply::TailBatch(batch) => batch))
    }
}

impl Call<FoundRecords> {
    /// Reads individual records without waiting for new ones.
    pub fn get_records(get: GetRecords) -> Self {
        Self::new(ReadRequest::Records(get), reader!(Reply::Records(found) => found))
    }
}

impl Call<Option<Located>> {
    /// Looks up an offset. The result is `None` if no record matches.
    pub fn list_offset(stream: StreamRef, partition: u32, position: Position) -> Self {
        let request = ReadRequest::ListOffset(stream, partition, position);
        Self::new(request, reader!(Reply::Located(located) => located))
    }
}

impl Call<StreamPage> {
    /// Describes partitions, with any detail except [`StreamDetail::Producers`].
    pub fn inspect_streams(inspect: InspectStreams) -> Self {
        debug_assert_ne!(inspect.detail, StreamDetail::Producers, "use list_producers");
        Self::new(ReadRequest::Inspect(inspect), reader!(Reply::StreamDetails(page) => page))
    }
}

impl Call<Vec<ProducerDetails>> {
    /// Lists the producers of a partition.
    pub fn list_producers(stream: StreamRef, partition: u32) -> Self {
        let selector = StreamSelector::One(stream, partition);
        let inspect = InspectStreams { selector, detail: StreamDetail::Producers };
        Self::new(ReadRequest::Inspect(inspect), reader!(Reply::Producers(producers) => producers))
    }
}

impl Call<StreamStatus> {
    /// Creates a stream.
    pub fn declare_stream(declaration: StreamDeclaration) -> Self {
        Self::new(StreamRequest::Declare(Box::new(declaration)), DECLARED_STREAM)
    }

    /// Changes the settings of a stream.
    pub fn alter_stream(alter: Alter) -> Self {
        Self::new(StreamRequest::Alter(Box::new(alter)), DECLARED_STREAM)
    }

    /// Adds partitions to a stream.
    pub fn add_partitions(add: AddPartitions) -> Self {
        Self::new(StreamRequest::AddPartitions(add), DECLARED_STREAM)
    }
}

impl Call<Vec<StreamStatus>> {
    /// Describes streams. [`StreamRequest::Describe`] explains the arguments.
    pub fn describe_streams(streams: Option<Vec<StreamRef>>, create: bool) -> Self {
        let request = StreamRequest::Describe { streams, create };
        Self::new(request, reader!(Reply::Streams(streams) => streams))
    }
}

impl Call<Vec<MoveStatus>> {
    /// Lists the moves of the streams that the client may describe.
    pub fn list_moves() -> Self {
        Self::new(StreamRequest::ListMoves, reader!(Reply::Moves(moves) => moves))
    }
}

impl Call<QueueStatus> {
    /// Describes a queue.
    pub fn describe_queue(name: Bytes) -> Self {
        Self::new(QueueRequest::Describe(name), reader!(Reply::Queue(status) => status))
    }
}

impl Call<ExchangeStatus> {
    /// Describes an exchange.
    pub fn describe_exchange(name: Bytes) -> Self {
        Self::new(QueueRequest::DescribeExchange(name), reader!(Reply::Exchange(status) => status))
    }
}

impl Call<Vec<Bytes>> {
    /// Lists the identities of the bindings that [`QueueRequest::ListBindings`] selects.
    pub fn list_bindings(binding: Binding) -> Self {
        Self::new(QueueRequest::ListBindings(binding), reader!(Reply::Bindings(found) => found))
    }
}

impl Call<u64> {
    /// Removes the ready messages of a queue. The result is their number.
    pub fn purge_queue(name: Bytes) -> Self {
        Self::new(QueueRequest::Purge(name), reader!(Reply::Purged(count) => count))
    }
}

impl Call<Option<Box<Pulled>>> {
    /// Takes one message from a queue, unless it is empty.
    pub fn pull(pull: Pull) -> Self {
        Self::new(QueueRequest::Pull(pull), reader!(Reply::Pulled(pulled) => pulled))
    }
}

impl Call<ConsumerStatus> {
    /// Describes a shared consumer.
    pub fn describe_consumer(consumer: ConsumerName) -> Self {
        Self::new(consumer_request(consumer, ConsumerOperation::Describe), ONE_CONSUMER)
    }

    /// Creates or updates a shared consumer.
    pub fn put_consumer(consumer: ConsumerName, config: ConsumerConfig, mode: PutMode) -> Self {
        let put = ConsumerOperation::Put(Box::new(config), mode);
        Self::new(consumer_request(consumer, put), ONE_CONSUMER)
    }

    /// Sets [`ConsumerConfig::paused_until_ms`].
    pub fn pause_consumer(consumer: ConsumerName, until_ms: Option<i64>) -> Self {
        Self::new(consumer_request(consumer, ConsumerOperation::Pause(until_ms)), ONE_CONSUMER)
    }
}

/// Selects the accuracy of the counts in a list of consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsumerCounts {
    /// The counts are exact, which can require reading the log.
    Exact,
    /// The broker answers at once, without reading the log.
    Estimated,
}

impl Call<ConsumerPage> {
    /// Lists the consumers of a partition. [`ConsumerOperation::List`] explains the arguments.
    pub fn list_consumers(
        partition: ConsumerName,
        skip: usize,
        limit: usize,
        counts: ConsumerCounts,
    ) -> Self {
        let list = ConsumerOperation::List { skip, limit, exact: counts == ConsumerCounts::Exact };
        Self::new(consumer_request(partition, list), reader!(Reply::Consumers(page) => page))
    }
}

impl Call<Box<ConsumerState>> {
    /// Reads the position and the unsettled records of a shared consumer.
    pub fn export_consumer(consumer: ConsumerName) -> Self {
        let request = consumer_request(consumer, ConsumerOperation::Export);
        Self::new(request, reader!(Reply::ConsumerState(state) => state))
    }
}

impl Call<Acquired> {
    /// Takes the available records of a shared consumer as batches.
    pub fn acquire(consumer: ConsumerName, acquire: Acquire) -> Self {
        let request = consumer_request(consumer, ConsumerOperation::Acquire(acquire));
        Self::new(request, reader!(Reply::Acquired(acquired) => acquired))
    }
}

impl Call<Authenticated> {
    /// Authenticates the connection with a mechanism that has no challenge.
    pub fn authenticate(login: Authenticate) -> Self {
        let request = AccessRequest::Authenticate(login);
        Self::new(request, reader!(Reply::Authenticated(identity) => identity))
    }
}

impl Call<AccessPolicy> {
    /// Reads the current users and roles.
    pub fn describe_policy() -> Self {
        Self::new(AccessRequest::DescribePolicy, reader!(Reply::Policy(policy) => policy))
    }
}

impl Call<Vec<Result<(), ChangeError>>> {
    /// Applies changes to users and roles in order. Each has its own result.
    pub fn change_policy(changes: Vec<Change>) -> Self {
        let request = AccessRequest::ChangePolicy(changes);
        Self::new(request, reader!(Reply::PolicyChanged(results) => results))
    }
}

impl Call<Bytes> {
    /// Sends a command to a [`crate::Coordinator`]. The result is its opaque response.
    pub fn coordinator(command: CoordinatorCommand) -> Self {
        Self::new(ServiceRequest::Coordinator(command), reader!(Reply::Coordinator(body) => body))
    }
}

impl Call<Record> {
    /// Calls a service.
    pub fn service(call: ServiceCall) -> Self {
        Self::new(ServiceRequest::Call(Box::new(call)), reader!(Reply::Service(record) => record))
    }
}

impl Call<i64> {
    /// Allocates a producer id.
    pub fn init_producer_id() -> Self {
        Self::new(ServiceRequest::InitProducerId, reader!(Reply::ProducerId(id) => id))
    }
}

#[cfg(test)]
mod tests {
    use model::record::Address;

    use super::*;

    #[test]
    fn reader_returns_the_result_or_the_error() {
        let (_, reader) = Call::purge_queue("jobs".into()).into_parts();
        assert_eq!(reader.read(Reply::Purged(3)), Ok(3));
        assert_eq!(reader.read(Reply::Error(RequestError::Locked)), Err(RequestError::Locked));
    }

    #[test]
    fn outcome_is_unknown_when_the_reply_has_another_type() {
        let (_, reader) = Call::purge_queue("jobs".into()).into_parts();
        assert_eq!(reader.read(Reply::Deleted(3)), Err(RequestError::UnknownOutcome));
    }

    #[test]
    fn plain_request_fails_only_with_an_error_reply() {
        let (_, reader) = Call::from(QueueRequest::Cancel(1)).into_parts();
        assert!(matches!(reader.read(Reply::Done), Ok(Reply::Done)));
        assert_eq!(reader.read(Reply::Error(RequestError::InUse)).err(), Some(RequestError::InUse));
    }

    #[test]
    fn captured_publish_tells_a_missing_stream_from_a_failure() {
        let publish = Publish::new(Address::Queue("jobs".into()), Record::default());
        let (request, reader) = Call::publish_captured(publish).into_parts();
        assert!(matches!(request, Request::Publish(Publish { ack_level: AckLevel::Captured, .. })));

        assert_eq!(reader.read(Reply::Published(Published::default())), Ok(None));
        assert_eq!(reader.read(Reply::Error(RequestError::Fenced)), Err(RequestError::Fenced));
    }
}
