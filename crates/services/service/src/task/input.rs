//! The input of a task, its records, and the streams that store them.

use broker_api::{DEFAULT_STREAM, RequestError, StreamRef, StreamSelector, StreamStatus};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Record;
use model::subject::Subject;
use model::system_subjects::{AdminSubject, birth_of};

use crate::task::{FilterSet, Rejected, TaskError};
use crate::{LocalClient, calls};

/// Maximum number of streams that one pipeline or connector reads. Each buffers about 256 KiB.
const INPUT_STREAMS_MAX: usize = 64;

/// The position of a task that has no bookmark.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// The oldest stored record.
    #[default]
    First,
    /// The next record that is stored.
    New,
}

/// The records that a task reads.
#[derive(Clone, Debug)]
pub struct Input {
    /// The subjects.
    pub filter: FilterSet,
    /// The stream. `None` selects all streams that store some of the subjects.
    pub stream: Option<String>,
    /// The position without a checkpoint.
    pub start: Start,
}

impl Input {
    /// Returns `true` if a partition has a matching record at or after an offset.
    pub(super) async fn has_record(
        &self,
        client: &LocalClient,
        stream: [u8; 16],
        partition: u32,
        from: u64,
    ) -> Result<bool, RequestError> {
        for filter in self.filter.iter() {
            if calls::has_record(client, StreamRef::Id(stream), partition, filter, from).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A record with its subject and position.
#[derive(Clone, Debug)]
pub struct InputRecord {
    /// The partition.
    pub partition: u32,
    /// The id of the epoch of the offset, or 0 if it is unknown. A restored stream repeats offsets,
    /// and so do the further streams of an input.
    pub epoch: u64,
    /// The offset.
    pub offset: u64,
    /// The subject.
    pub subject: Subject,
    /// The content.
    pub record: Record,
}

impl InputRecord {
    /// Turns the record into one for the dead-letter subject.
    pub fn reject(self, reason: String) -> Rejected {
        let position = Some((self.partition, self.offset));
        let subject = self.subject.to_string();
        Rejected { subject, is_remote: false, position, record: self.record, reason }
    }
}

/// Returns the streams that an input selects, with the default stream last.
///
/// # Errors
///
/// Fails if the named stream is missing, if there are too many, or if no stream can store the subjects.
pub async fn find_streams(
    client: &LocalClient,
    input: &Input,
) -> Result<Vec<StreamStatus>, TaskError> {
    let mut names = Vec::new();
    if let Some(name) = &input.stream {
        names.push(name.clone());
    } else {
        for filter in input.filter.iter() {
            let mut further = storing_streams(client, filter).await?;
            further.retain(|name| !names.contains(name));
            names.extend(further);
        }
    }
    if names.len() > INPUT_STREAMS_MAX {
        return Err(TaskError(format!(
            "more than {INPUT_STREAMS_MAX} streams store subjects of {}; narrow `from`, or choose \
             one with `stream`",
            input.filter
        )));
    }

    names.sort_by_key(|name| name == DEFAULT_STREAM);
    let mut streams = Vec::new();
    for name in names {
        streams.push(describe_stream(client, &name).await?);
    }
    Ok(streams)
}

/// Returns the random id of the tenant's default stream, which identifies the tenant on this server.
///
/// # Errors
///
/// Fails if the tenant has been deleted.
pub async fn origin_id(client: &LocalClient) -> Result<[u8; 16], TaskError> {
    Ok(describe_stream(client, DEFAULT_STREAM).await?.id)
}

pub(super) async fn describe_stream(
    client: &LocalClient,
    name: &str,
) -> Result<StreamStatus, TaskError> {
    let found = calls::describe_stream(client, Bytes::from(name.to_owned())).await;
    found.map_err(|error| TaskError::failed(format!("open stream {name}"), error))
}

/// Returns the names of the streams that store subjects of a filter, or did so earlier. The default
/// stream stores all other subjects, so it is included unless one stream covers the whole filter.
async fn storing_streams(client: &LocalClient, filter: &Filter) -> Result<Vec<String>, TaskError> {
    if let Some(admin) = AdminSubject::of_filter(filter) {
        return Ok(vec![admin.stream.to_owned()]);
    }
    let text = filter.to_string();
    if let Some(births) = birth_of(text.as_bytes()).map(String::from_utf8_lossy) {
        return Err(TaskError(format!("certificates are not stored in a stream; read {births}")));
    }

    let page = StreamSelector::Page { overlapping: Some(filter.clone()), skip: 0, limit: 1_024 };
    let listed = calls::inspect(client, page).await;
    let listed = listed.map_err(|error| TaskError::failed("list the streams", error))?;
    let streams = listed
        .partitions
        .iter()
        .filter(|details| details.partition == 0)
        .map(|details| &details.declaration);
    let streams = streams.filter(|stream| stream.name != DEFAULT_STREAM);

    // Subjects that start with `$` are private to each protocol, and a stream stores those of only
    // one protocol. It therefore never covers such a filter.
    let is_covered = !text.starts_with('$')
        && streams
            .clone()
            .flat_map(|stream| &stream.filters)
            .any(|captured| captured.covers(filter));

    let mut names: Vec<_> = streams.map(|stream| stream.name.clone()).collect();
    for name in client.with_handle(|handle, _| handle.former_streams(filter)) {
        if !names.contains(&name) {
            names.push(name);
        }
    }

    let mut names: Vec<_> =
        names.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
    if !is_covered {
        names.push(DEFAULT_STREAM.to_owned());
    }
    Ok(names)
}
