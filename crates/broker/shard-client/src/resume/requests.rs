//! Decides what happens to a request that is in flight when its leader goes away.

use broker_api::{
    AccessRequest, AckLevel, ApiCall, AttachSession, ConsumerOperation, DeliveryTag, DetachSession,
    Publish, Published, QueueRequest, ReadRequest, Reply, Request, RequestError, RequestId,
    ServiceRequest, SessionRequest, ShardRequest, ShardRouting, StreamRequest, Unroutable,
    WriteRequest,
};
use bytes::Bytes;
use model::record::DeliveryGuarantee;
use wire::Wire;

/// The handling of a request whose leader goes away before the reply.
#[derive(Debug)]
pub(super) enum Recovery {
    /// The request is sent again, because executing it twice does no harm.
    Repeat(Box<Request>),
    /// The request fails with an unknown outcome.
    Fail,
    /// The connection must close, because its client has to repeat the request itself.
    Close,
    /// Like `Close`. Contains the client id, which the login is restored with.
    Login(Bytes),
    /// Like `Close`. Contains the request that restores the session.
    Attach(Box<AttachSession>),
    /// Like `Fail`, for the commit of a transaction. Contains the session's tags of its deliveries.
    Commit(Vec<DeliveryTag>),
    /// A message of a closed connection, whose loss only the node can report.
    LastMessage,
    /// The node's own request that restores the login.
    RestoreLogin,
    /// The node's own request that restores the choice of the tenant.
    RestoreTenant,
    /// The node's own request that reclaims the queue state which a handover has carried.
    Reclaim,
    /// The node's own request that reclaims the queue state which it has recorded.
    ReclaimRecorded,
    /// The node's own request that restores the session.
    RestoreSession,
    /// The node's own request that opens the leaf link again.
    RestoreLink,
    /// The node's own request that restores the subscription or the consumer with this number.
    RestoreSubscription(u32),
}

impl Recovery {
    /// Decides how to recover if the leader is lost before it replies to `request`. `has_session`
    /// tells whether the connection is attached to a session.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a request is not repeated unless listed")]
    pub(super) fn of(request: &Request, has_session: bool) -> Self {
        // Where `copy` fails below, the request cannot be kept, so a failover closes the
        // connection.
        let repeat = |request| Self::Repeat(Box::new(request));

        match request {
            Request::Publish(publish) if can_repeat(publish, has_session) => {
                repeat(Request::Publish(publish.clone()))
            }
            Request::Publish(_) if has_session => Self::Close,
            Request::Session(SessionRequest::PutState(put)) => {
                repeat(Request::Session(SessionRequest::PutState(put.clone())))
            }
            Request::Read(ReadRequest::Batches(read)) => {
                repeat(Request::Read(ReadRequest::Batches(read.clone())))
            }

            Request::Access(AccessRequest::Authenticate(login)) => {
                Self::Login(Bytes::copy_from_slice(&login.client))
            }
            Request::Session(SessionRequest::Attach(attach)) => {
                copy(attach).map_or(Self::Close, |attach| Self::Attach(Box::new(attach)))
            }
            Request::Session(SessionRequest::Detach(detach)) => {
                let detach = DetachSession {
                    expiry: detach.expiry,
                    discard_will: detach.discard_will,
                    is_node_stopping: detach.is_node_stopping,
                    keep: detach.keep.clone(),
                    handover: None,
                };
                repeat(Request::Session(SessionRequest::Detach(detach)))
            }

            Request::Consumer(command) if can_repeat_operation(&command.operation) => {
                repeat(Request::Consumer(command.clone()))
            }
            Request::Shard(shard_request)
                if matches!(
                    **shard_request,
                    ShardRequest::Adopt(_)
                        | ShardRequest::AwaitPublishes(_)
                        | ShardRequest::Barrier
                ) =>
            {
                copy(request).map_or(Self::Close, repeat)
            }
            Request::Session(SessionRequest::Subscribe(_) | SessionRequest::Unsubscribe(_))
            | Request::Session(SessionRequest::Link(_))
            | Request::Read(ReadRequest::Tail(_) | ReadRequest::ListOffset(..))
            | Request::Read(ReadRequest::Reread(_))
            | Request::Stream(StreamRequest::Describe { .. })
            | Request::Read(ReadRequest::Inspect(_) | ReadRequest::Records(_))
            | Request::Write(WriteRequest::FindPartition(_) | WriteRequest::FindQueues(_))
            | Request::Read(ReadRequest::ApiCall(ApiCall::Admit(_) | ApiCall::Get(..)))
            | Request::Access(AccessRequest::DescribePolicy | AccessRequest::SelectTenant(_))
            | Request::Queue(QueueRequest::Consume(_))
            | Request::Service(ServiceRequest::InitProducerId) => {
                copy(request).map_or(Self::Close, repeat)
            }
            _ => Self::Fail,
        }
    }

    /// Like [`Self::of`], for a connection with [`ShardRouting::is_queue_client`]. Its client can
    /// neither be told of an unknown outcome nor repeat a request by itself, so the node repeats
    /// even those that can then take effect twice.
    #[inline]
    pub(super) fn of_queue_client(request: &Request) -> Self {
        let repeat = |request| Self::Repeat(Box::new(request));
        if let Request::Publish(publish) = request {
            return repeat(Request::Publish(publish.clone()));
        }

        // Credit and the position of a browser mean nothing to the next leader. A settlement that
        // awaits a reply has no tags, and only asks whether the earlier requests have been executed.
        let is_repeated = if let Request::Queue(queue_request) = request {
            !matches!(queue_request, QueueRequest::Credit { .. } | QueueRequest::Browse(_))
        } else {
            matches!(request, Request::Session(SessionRequest::Settle(_)))
        };
        let has_session = false;
        if is_repeated {
            copy(request).map_or(Self::Close, repeat)
        } else {
            Self::of(request, has_session)
        }
    }

    /// Returns the approximate memory in bytes.
    pub(super) fn memory(&self) -> usize {
        if let Self::Repeat(request) = self {
            request_memory(request)
        } else if let Self::Commit(tags) = self {
            size_of_val(&tags[..])
        } else {
            0
        }
    }
}

/// Replaces the refusal of a repeated publish by an unknown outcome, if the publisher would be told
/// and the first attempt can have succeeded. It can have found room, a route or a permission.
pub(super) fn doubt_refusal(repeated: &Request, reply: &mut Reply) {
    let Request::Publish(publish) = repeated else { return };
    let is_returned = publish.unroutable == Unroutable::Returned;
    let is_doubtful = if let Reply::Error(error) = reply {
        let depends_on_state = matches!(
            error,
            RequestError::Limit(_)
                | RequestError::ResourceExhausted
                | RequestError::StorageUnavailable
                | RequestError::ShardUnavailable
                | RequestError::NotFound
                | RequestError::Unmatched
                | RequestError::PermissionDenied
        );
        depends_on_state && (publish.report_queue_drops || is_returned)
    } else {
        is_returned && matches!(reply, Reply::Published(Published { matched: 0, queues: 0 }))
    };
    if is_doubtful {
        *reply = Reply::Error(RequestError::UnknownOutcome);
    }
}

/// Returns a copy of a request that can be executed twice, and its memory.
pub(crate) fn repeatable_copy(
    request: &Request,
    has_session: bool,
) -> Option<(Box<Request>, usize)> {
    let Recovery::Repeat(copy) = Recovery::of(request, has_session) else { return None };
    let bytes = request_memory(&copy);
    Some((copy, bytes))
}

/// Returns `true` if a session's message can be delivered twice, or if a receipt or a message id
/// absorbs the repetition.
fn can_repeat(publish: &Publish, has_session: bool) -> bool {
    if has_session {
        publish.record.guarantee < DeliveryGuarantee::ExactlyOnce
            || publish.extras.session_state.is_some()
    } else {
        let write = publish.extras.stream_write.as_deref();
        write.is_some_and(|write| write.message_id.is_some() && !write.reject_duplicate)
            && publish.ack_level == AckLevel::Captured
    }
}

/// Returns `true` if an operation can be executed twice. The records that a lost reply has acquired
/// are delivered again when their locks expire.
fn can_repeat_operation(operation: &ConsumerOperation) -> bool {
    matches!(
        operation,
        ConsumerOperation::Put(..)
            | ConsumerOperation::Describe
            | ConsumerOperation::List { .. }
            | ConsumerOperation::Export
            | ConsumerOperation::Acknowledge(_)
            | ConsumerOperation::Acquire(_)
            | ConsumerOperation::AwaitAvailable(_)
    )
}

/// Returns `true` if a client waits for the reply to a request, or for its message.
pub(super) fn is_urgent(id: Option<RequestId>, request: &Request) -> bool {
    id.is_some() || is_unacknowledged(request)
}

/// Returns `true` if the node needs the reply to a request, even if the session does not.
#[inline]
pub(super) fn needs_reply(request: &Request) -> bool {
    matches!(
        request,
        Request::Session(
            SessionRequest::Subscribe(_)
                | SessionRequest::Unsubscribe(_)
                | SessionRequest::PutState(_)
        )
    )
}

/// Returns `true` for a message whose sender waits for no acknowledgement.
pub(crate) fn is_unacknowledged(request: &Request) -> bool {
    matches!(request, Request::Publish(publish) if publish.ack_level == AckLevel::Routed)
        || matches!(request, Request::Write(WriteRequest::Append(append)) if append.ack_level == AckLevel::Routed)
}

/// Like [`is_unacknowledged`], but includes a persistent AMQP message without confirms. Its session
/// waits for the reply, but its client does not.
pub(super) fn is_unconfirmed(request: &Request, routing: &ShardRouting) -> bool {
    is_unacknowledged(request)
        || (routing.is_queue_client
            && matches!(request, Request::Publish(publish) if publish.block_when_full))
}

/// Returns `true` if a held request is still sent after its connection has closed. The client has
/// given up the others, and they could undo what it has done since.
pub(super) fn outlives_connection(
    request: &Request,
    awaits_reply: bool,
    routing: &ShardRouting,
) -> bool {
    !awaits_reply
        || is_unconfirmed(request, routing)
        || matches!(
            request,
            Request::Session(SessionRequest::PutState(_) | SessionRequest::Detach(_))
        )
}

/// Returns the approximate memory of a request in bytes.
pub(super) fn request_memory(request: &Request) -> usize {
    let content = if let Request::Publish(publish) = request {
        publish.to.memory() + publish.record.memory()
    } else if let Request::Write(WriteRequest::Append(append)) = request {
        append.batch.len()
    } else if let Request::Read(ReadRequest::Batches(read)) = request {
        size_of_val(&read.items[..])
    } else {
        2 * wire::encode(request).len()
    };
    size_of::<Request>() + content
}

/// Copies a value through its encoding, so that the copy refers to no read buffer.
fn copy<T: Wire>(value: &T) -> Option<T> {
    wire::decode(&wire::encode(value)).ok()
}

/// A request in its encoding, which is the smallest form for one that is kept for long.
#[derive(Debug)]
pub(super) struct EncodedRequest(Box<[u8]>);

impl EncodedRequest {
    pub(super) fn new(request: &Request) -> Self {
        Self(Box::from(&wire::encode(request)[..]))
    }

    pub(super) fn decode(&self) -> Option<Request> {
        wire::decode(&Bytes::copy_from_slice(&self.0)).ok()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
