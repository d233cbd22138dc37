//! The streams in which the service stores its data.
//!
//! The stream `mq9.NAME` captures the subjects `$mq9/NAME/...` on an exchange that no protocol
//! publishes or subscribes to. Clients therefore reach its records only by the stream's name.

use broker_api::{
    Call, Durability, FoundRecord, GetRecords, InspectStreams, OFFSETS_MAX, Publish, PurgeSelector,
    PurgeStream, RecordBound, RecordSelector, Request, RequestError, Retention, StreamDeclaration,
    StreamDetail, StreamDetails, StreamOptions, StreamRef, StreamRequest, StreamSelector,
    WriteRequest,
};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, Exchange, Record};
use model::subject::Subject;
use service::{LocalClient, calls};

use crate::error::{Error, ErrorKind, Result};

/// Maximum number of records per page.
const PAGE_RECORDS: u32 = 2_000;
/// The approximate maximum size of a page in bytes.
const PAGE_BYTES: u64 = 2 << 20;

/// A durable stream with one partition. Its operations fail with [`ErrorKind::NotFound`] if it does
/// not exist.
#[derive(Clone, Debug)]
pub(crate) struct InternalStream {
    token: &'static str,
    name: Bytes,
    exchange: Exchange,
}

impl InternalStream {
    /// Returns the handle of the stream `mq9.TOKEN`.
    pub(crate) fn new(token: &'static str) -> Self {
        Self { token, name: format!("mq9.{token}").into(), exchange: Exchange::named("mq9") }
    }

    pub(crate) fn name(&self) -> &Bytes {
        &self.name
    }

    pub(crate) fn exchange(&self) -> &Exchange {
        &self.exchange
    }

    /// Returns the stream's subject that ends with these tokens.
    pub(crate) fn subject(&self, tokens: &[&str]) -> Result<Subject> {
        let all = ["$mq9", self.token].into_iter().chain(tokens.iter().copied());
        Subject::from_tokens(all).map_err(|error| Error::invalid(error.to_string()))
    }

    fn reference(&self) -> StreamRef {
        StreamRef::Name(self.name.clone())
    }

    async fn inspect(&self, client: &LocalClient) -> Result<Option<StreamDetails>> {
        match calls::inspect_partition(client, self.reference(), 0).await {
            Ok(details) => Ok(Some(details)),
            Err(RequestError::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn is_own(&self, details: &StreamDetails) -> bool {
        details.declaration.options.private_exchange.as_ref() == Some(&self.exchange)
    }

    /// Returns `true` if the service has created the stream.
    pub(crate) async fn exists(&self, client: &LocalClient) -> Result<bool> {
        Ok(self.inspect(client).await?.is_some_and(|details| self.is_own(&details)))
    }

    /// Creates the stream unless it exists. Calls must not overlap.
    ///
    /// An unused stream with the same name is replaced, because a Kafka consumer creates one if it
    /// starts before the service is first used.
    pub(crate) async fn create(&self, client: &LocalClient) -> Result<()> {
        let failed = |reason: &dyn std::fmt::Display| {
            let message = format!("cannot create the stream mq9.{}: {reason}", self.token);
            Error::new(ErrorKind::Unavailable, message)
        };

        match self.inspect(client).await? {
            Some(details) if self.is_own(&details) => return Ok(()),
            Some(details) if details.contents.end > 0 => {
                return Err(failed(&"a client has written to a stream with that name; delete it"));
            }
            Some(_) => {
                let delete = Request::Stream(StreamRequest::Delete(self.reference()));
                client.send(delete).await.map_err(|error| failed(&error))?;
            }
            None => {}
        }

        let filter = Filter::nats(format!("$mq9.{}.>", self.token).as_bytes());
        let private_exchange = Some(self.exchange.clone());
        let declaration = StreamDeclaration {
            name: self.name.clone(),
            filters: vec![filter.map_err(|error| failed(&error))?],
            partitions: 1,
            retention: Retention::default(),
            durability: Durability::Durable,
            options: StreamOptions { private_exchange, ..StreamOptions::default() },
            dry_run: false,
        };

        let declared =
            client.send(Request::Stream(StreamRequest::Declare(Box::new(declaration)))).await;
        declared.map(drop).map_err(|error| failed(&error))
    }

    /// Submits a record at once. The future gives its offset when it is durable.
    pub(crate) fn append(
        &self,
        client: &LocalClient,
        tokens: &[&str],
        record: Record,
    ) -> impl Future<Output = Result<u64>> + Send + use<> {
        let reply = self.subject(tokens).map(|subject| {
            let publish = Publish::new(Address::Subject(self.exchange.clone(), subject), record);
            client.send(Call::publish_captured(publish))
        });
        let name = self.name.clone();
        async move {
            if let Some(stored) = reply?.await?
                && stored.stream == name
            {
                return Ok(stored.offset);
            }
            Err(RequestError::NotFound.into())
        }
    }

    async fn get(
        &self,
        client: &LocalClient,
        selector: RecordSelector,
        batch: Option<u32>,
    ) -> Result<Vec<FoundRecord>> {
        let stream = self.reference();
        let max_bytes = PAGE_BYTES;
        let get = GetRecords { stream, partition: 0, selector, batch, max_bytes, direct: false };
        Ok(client.send(Call::get_records(get)).await?.records)
    }

    /// Reads the record at an offset.
    pub(crate) async fn read(&self, client: &LocalClient, offset: u64) -> Result<Option<Record>> {
        let mut found = self.get(client, RecordSelector::Offset(offset), None).await?;
        Ok(found.pop().map(|found| found.record))
    }

    /// Reads the next records from an offset on. The result is empty at the end of the stream.
    ///
    /// It omits the records that Kafka producers have appended, which have another subject.
    pub(crate) async fn page(
        &self,
        client: &LocalClient,
        mut from: u64,
    ) -> Result<Vec<FoundRecord>> {
        loop {
            tokio::task::yield_now().await;
            // With this filter, the engine does not scan the remaining records to count them.
            let all = Filter::everything(WildcardScope::All);
            let selector = RecordSelector::From(all, RecordBound::Offset(from));
            let mut page = self.get(client, selector, Some(PAGE_RECORDS)).await?;
            let Some(last) = page.last() else { return Ok(page) };
            from = last.offset + 1;
            page.retain(|found| found.subject.is_private());
            if !page.is_empty() {
                return Ok(page);
            }
        }
    }

    /// Lists the subjects that have records. A missing stream has none.
    pub(crate) async fn subjects(&self, client: &LocalClient) -> Result<Vec<Subject>> {
        let mut all = Vec::new();
        while self.exists(client).await? {
            let subjects = Some((Filter::everything(WildcardScope::All), all.len() as u64));
            let detail = StreamDetail::Contents { subjects, deleted: false };
            let list =
                InspectStreams { selector: StreamSelector::One(self.reference(), 0), detail };
            let mut page = client.send(Call::inspect_streams(list)).await?;
            let found = page.partitions.pop().ok_or_else(Error::internal)?.contents.subjects;
            if found.is_empty() {
                break;
            }
            all.extend(found.into_iter().map(|(subject, _)| subject));
        }
        Ok(all)
    }

    fn below(&self, token: &str) -> Result<Filter> {
        let filter = Filter::nats(format!("$mq9.{}.{token}.>", self.token).as_bytes());
        filter.map_err(|error| Error::invalid(error.to_string()))
    }

    /// Reads the last record whose subject is below a token. A missing stream has none.
    pub(crate) async fn last(&self, client: &LocalClient, token: &str) -> Result<Option<Record>> {
        match self.get(client, RecordSelector::Last(self.below(token)?), None).await {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            found => Ok(found?.pop().map(|found| found.record)),
        }
    }

    /// Durably deletes the records whose subjects are below a token. A missing stream has none.
    pub(crate) async fn purge(&self, client: &LocalClient, token: &str) -> Result<()> {
        let selector = PurgeSelector::Matching { filter: self.below(token)?, below: None, keep: 0 };
        let purge = PurgeStream { stream: self.reference(), partition: 0, selector };
        match client.send(Request::Write(WriteRequest::Purge(purge))).await {
            Ok(_) | Err(RequestError::NotFound) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Durably deletes the records at these offsets.
    pub(crate) async fn remove(&self, client: &LocalClient, offsets: &[u64]) -> Result<()> {
        for offsets in offsets.chunks(OFFSETS_MAX) {
            let selector = PurgeSelector::Offsets(offsets.to_vec());
            let purge = PurgeStream { stream: self.reference(), partition: 0, selector };
            client.send(Request::Write(WriteRequest::Purge(purge))).await?;
        }
        Ok(())
    }
}
