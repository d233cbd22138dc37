//! The limits at which a request fails. `docs/reference/limits.md` lists them by name.

macro_rules! limits {
    ($($variant:ident => $name:literal,)*) => {
        /// The limit in a [`crate::RequestError::Limit`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
        pub enum Limit {
            $(#[doc = concat!("The limit of ", $name, ".")] $variant,)*
        }

        impl Limit {
            /// Returns the name in errors, logs and metrics, for which [`model::reached_limits`] has
            /// the setting.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

limits! {
    AddressesPerMessage => "addresses per message",
    BytesOfDelayedMessages => "bytes of delayed messages",
    BytesPerCheckpoint => "bytes per checkpoint",
    BytesPerConsumerConfig => "the size of a consumer's configuration",
    BytesPerLinkName => "bytes per link name",
    BytesPerListOfBindings => "bytes per list of bindings",
    BytesPerTransaction => "bytes per transaction",
    BytesPerWrite => "bytes per write",
    CommitMemoryPerNode => "memory for commits (memory.budget)",
    CommitMemoryPerTenant => "memory for commits (quota memory_bytes)",
    ConnectionsPerAccount => "connections per account",
    ConnectionsPerPort => "connections per port",
    ConnectionsPerTenant => "connections per tenant",
    ConnectionsPerUser => "connections per user",
    ConnectsPerMinute => "connects per minute of a client",
    ConsumersPerConnection => "consumers per connection",
    ConsumersPerConnectionAndQueue => "consumers per connection and queue",
    CopiedSubjectsPerStream => "copied subjects per stream",
    FilterComparisons => "comparisons with the filters of other streams",
    FiltersPerConsumer => "filters per consumer",
    FiltersPerSource => "filters per source",
    HeadersPerMessage => "headers per message",
    MatchesPerMessage => "wildcard patterns and bindings that one message can match",
    MemoryForSessionState => "memory for session state",
    MemoryForSubjects => "memory for the subjects of stored messages",
    MemoryForTransientMessages => "memory for transient messages",
    MessagesInAllQueues => "messages in all queues",
    MessagesPerQueue => "messages per queue",
    MessagesPerTransaction => "messages per transaction",
    MetadataBytesPerStream => "metadata bytes per stream",
    OffsetsPerPurge => "offsets per purge",
    OverlappingSubscriptions => "subscriptions of a connection that can match one subject",
    PartitionsPerDurableSubscription => "partitions that a durable subscription reaches",
    PartitionsPerExistingView => "partitions per view; create the view again",
    PartitionsPerFetch => "partitions per fetch",
    PartitionsPerStream => "partitions per stream",
    PartitionsPerView => "partitions per view",
    PartitionsSearchedPerFilter => "partitions searched per filter",
    PermissionStepsPerRequest => "permission steps per request",
    PublishRateOverHttp => "publish rate over HTTP",
    QueueReferencesPerWrite => "queue references per write",
    QueuesPerTenant => "queues per tenant",
    QueuesPerUser => "queues per user",
    RecordsPerSettlement => "records per settlement",
    RecordsPerStream => "records per stream",
    RecordsPerWrite => "records per write",
    RemovedSubjectsPerStream => "removed subjects per stream",
    RenamedSubjectsPerStream => "renamed subjects per stream",
    RetainedMessages => "retained messages",
    ServiceCallsInFlight => "service calls in flight",
    SessionsPerTenant => "sessions per tenant",
    SessionsPerUser => "sessions per user",
    SourcesOfSources => "sources of sources",
    SourcesPerStream => "sources per stream",
    StateMemoryPerNode => "memory for subscriptions, sessions and queues (memory.budget)",
    StateMemoryPerTenant => "memory for subscriptions, sessions and queues (quota memory_bytes)",
    StreamSubscriptionsPerConnection => "stream subscriptions per connection",
    StreamsPerRequest => "streams per request",
    StreamsPerTenant => "streams per tenant",
    StreamsPerUser => "streams per user",
    SubjectsPerRequest => "subjects per request",
    SubscriptionsPerConnection => "subscriptions per connection",
    ViewsOverFilters => "views over filters",
    WaitingPullRequestsPerConsumer => "waiting pull requests per consumer",
}
