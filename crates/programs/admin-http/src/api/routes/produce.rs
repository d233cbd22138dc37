//! Writes records to a stream: new ones, and the copies that return dead letters to their origin.

use std::collections::BTreeMap;
use std::time::Instant;

use admin_api::{
    Produce, ProduceRecord, Produced, ProducedRecord, RepublishRecords, RepublishedRecords,
};
use broker::StreamSummary;
use broker_api::{
    Call, FindPartition, Message, NewRecord, PartitionRef, StreamRef, TargetPartition,
    WriteRecords, WriteTarget, Written,
};
use model::record::{Address, DeliveryGuarantee, Record};
use model::subject::Subject;

use super::prelude::*;
use super::queue_messages::{PULL_MAX, REPUBLISH_TIME, after_republishing, republish_turn};
use super::records::open_partition;
use super::streams::find;
use crate::api::dead_letters::StoredLetter;
use crate::api::encoding::{Spelling, from_content, from_headers, spelled, subject, text};
use crate::blocking::spawn_blocking;

/// Maximum number of records that one request produces.
const PRODUCE_RECORDS_MAX: usize = 1_000;

define_routes!(produce, republish);

/// Returns the subject of a stream that captures only one.
fn only_subject(stream: &StreamSummary) -> Option<Subject> {
    let [only] = &stream.filters[..] else { return None };
    only.as_literal()
}

/// Returns the subject under which a record is stored in a stream.
fn subject_in(stream: &StreamSummary, given: Option<&str>) -> ApiResult<Subject> {
    let is_captured = |subject: &Subject| {
        !subject.is_private() && stream.filters.iter().any(|filter| filter.matches(subject))
    };
    let subject = given.map(subject).transpose()?.or_else(|| only_subject(stream));
    subject.filter(is_captured).ok_or_else(|| {
        let filters = stream.filters.iter().map(|own| Spelling::of_stream(stream).filter(own));
        let hint = match filters.collect::<Vec<_>>().join(" or ") {
            none if none.is_empty() => "it has no filters; publish to a subject instead".to_owned(),
            filters => {
                format!("specify a subject that matches {filters} and does not start with $")
            }
        };
        let message = "a record has no subject that the stream captures";
        HttpError::invalid(message).for_resource("stream", &text(&stream.name)).hint(hint)
    })
}

/// Returns the partition that the broker selects for a record.
async fn find_partition(cx: &ApiContext, new: &NewRecord) -> ApiResult<TargetPartition> {
    let find = FindPartition { to: new.to.clone(), key: new.record.key.clone() };

    cx.request(Call::find_partition(find)).await
}

/// Publishes records of one partition, and returns when they are stored.
async fn write(
    cx: &ApiContext,
    partition: Option<PartitionRef>,
    records: Vec<NewRecord>,
) -> ApiResult<Written> {
    let write = WriteRecords { target: WriteTarget::Publish(partition), records, bookmark: None };
    let request = Call::write_records(write);
    cx.request(request).await
}

/// Converts a record and selects its partition. `round_robin` decides for a record without a key.
async fn place(
    cx: &ApiContext,
    stream: &StreamSummary,
    given: ProduceRecord,
    round_robin: u32,
) -> ApiResult<(TargetPartition, NewRecord)> {
    let name_stream = |error: HttpError| error.for_resource("stream", &text(&stream.name));
    let record = Record {
        key: given.key.map(from_content).transpose()?,
        value: given.value.map(from_content).transpose()?,
        headers: from_headers(given.headers)?,
        guarantee: DeliveryGuarantee::AtLeastOnce,
        ..Record::default()
    };
    let to = Address::shared(subject_in(stream, given.subject.as_deref())?);
    let new = NewRecord::new(to, record);

    let routed = find_partition(cx, &new).await.map_err(name_stream)?;
    // Usually the subject determines the partition. The caller can choose one only if this stream
    // stores the record itself, unlike a view, and has a single subject.
    let can_choose = routed.name == stream.name && only_subject(stream).is_some();
    let partition = match given.partition {
        Some(partition) if partition >= routed.partitions => {
            return Err(name_stream(HttpError::new(
                Code::NotFound,
                format!("no partition {partition}"),
            )));
        }
        Some(partition) if can_choose || partition == routed.partition => partition,
        Some(_) => {
            return Err(name_stream(HttpError::invalid("the subject selects the partition")));
        }
        None if can_choose && new.record.key.is_none() => round_robin % routed.partitions.max(1),
        None => routed.partition,
    };
    Ok((TargetPartition { partition, ..routed }, new))
}

/// Writes records to the partitions of a stream. They are also delivered to the subscribers and
/// queues of their subjects. The response is sent once all are stored.
#[route(post, "/streams/{name}/records", AnsweredBy::Home)]
async fn produce(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(Produce { records }): Body<Produce>,
) -> ApiResult<Json<Produced>> {
    if !(1..=PRODUCE_RECORDS_MAX).contains(&records.len()) {
        return Err(HttpError::invalid(format!("specify 1 to {PRODUCE_RECORDS_MAX} records")));
    }
    let stream = find(&cx, &name)?;
    let count = records.len();

    // Start at random, so that requests with a single record do not all select the same partition.
    // Halving keeps the counter from overflowing.
    let round_robin_start = getrandom::u32().unwrap_or_default() / 2;
    let mut batches = BTreeMap::<_, (Vec<usize>, Vec<NewRecord>)>::new();
    for ((index, given), round_robin) in records.into_iter().enumerate().zip(round_robin_start..) {
        let (target, new) = place(&cx, &stream, given, round_robin).await?;
        let (indexes, batch) = batches.entry((target.id, target.partition)).or_default();
        indexes.push(index);
        batch.push(new);
    }

    let mut items = vec![ProducedRecord::default(); count];
    let mut has_stored_any = false;
    for ((id, partition), (indexes, batch)) in batches {
        let target = PartitionRef { stream: StreamRef::Id(id), partition };
        let written = write(&cx, Some(target), batch).await.map_err(|error| {
            let error = error.for_resource("stream", &name);
            if has_stored_any {
                error.hint(format!("partitions below {partition} have stored their records"))
            } else {
                error
            }
        })?;
        has_stored_any = true;
        for (index, record) in indexes.into_iter().zip(written.records) {
            let stream = text(&written.partition.name);
            items[index] = ProducedRecord { stream, partition, offset: record.offset };
        }
    }

    Ok(Json(Produced { items }))
}

/// Returns the subject and the record that send a message of a consumer group again.
#[cfg(feature = "standard")]
async fn copy_for_group(
    cx: &ApiContext,
    letter: &node::registry::protocols::GroupDeadLetter,
    to: Option<&Subject>,
) -> ApiResult<(Subject, Record)> {
    let in_stream = |(stream, record): (bytes::Bytes, Record)| {
        let stream = find(cx, &text(&stream)).ok()?;
        let own = || model::render::stream_name::parse(&stream.name).ok();
        let is_captured = |own: &Subject| stream.filters.iter().any(|filter| filter.matches(own));
        Some((only_subject(&stream).or_else(own).filter(is_captured)?, record))
    };
    let original = letter.for_original_topic();
    if to.is_none()
        && let Some((subject, record)) = letter.for_retry_topic().and_then(in_stream)
    {
        // The group can have given up on the message without a retry, which would have done this.
        let streams = original.into_iter().map(|(stream, _)| stream);
        let originals =
            streams.map(|name| broker_api::Original::Stream(name, Vec::new())).collect();
        let request = broker_api::InheritDenies { subject: subject.clone(), originals };
        let request = broker_api::StreamRequest::InheritDenies(Box::new(request));
        cx.request(broker_api::Request::Stream(request)).await?;
        return Ok((subject, record));
    }

    let copy = match to {
        Some(subject) => original.map(|(_, record)| (subject.clone(), record)),
        None => original.and_then(in_stream),
    };
    copy.ok_or_else(|| HttpError::not_found("topic", &letter.topic))
}

/// Publishes the copy of a dead letter. Returns `false` if the message is not a dead letter.
async fn send_again(cx: &ApiContext, message: &Message, to: Option<&Subject>) -> ApiResult<bool> {
    let (subject, record) = match StoredLetter::of(message) {
        None => return Ok(false),
        #[cfg(feature = "standard")]
        Some(StoredLetter::OfGroup(letter)) => copy_for_group(cx, &letter, to).await?,
        Some(StoredLetter::OfTask(_, _, rejected)) => {
            let Some(subject) = to.cloned().or_else(|| rejected.local_subject()) else {
                let message = format!("{:?} is not a subject of this server", rejected.subject);
                return Err(HttpError::conflict(message).hint("specify to_subject"));
            };
            // The retention of the destination starts again.
            (subject, Record { timestamp_ms: 0, ..rejected.record })
        }
    };

    let name = spelled(&subject);
    let written = write(cx, None, vec![NewRecord::new(Address::shared(subject), record)]).await;
    written.map(|_| true).map_err(|error| error.for_resource("subject", &name))
}

/// Sends the dead letters of RocketMQ groups, pipelines and connectors to their origin again. They
/// remain in this stream, so a repeated request sends them twice.
#[route(post, "/streams/{name}/republish", AnsweredBy::Home)]
async fn republish(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(request): Body<RepublishRecords>,
) -> ApiResult<Json<RepublishedRecords>> {
    let from = request.offset;
    let last = request.last_offset.unwrap_or(request.offset);
    if last < from {
        return Err(HttpError::invalid("last_offset must not be less than offset"));
    }
    let to_subject = request.to_subject.as_deref().map(subject).transpose()?;

    let wait_ms = 0;
    let reader = open_partition(&cx, &name, request.partition.unwrap_or(0), from, wait_ms).await?;
    let _republish_permits = republish_turn(&cx).await;
    let permit = cx.page_permit().await;
    let reader = reader.with_max_bytes(permit.max_bytes());
    let count = (last - from).saturating_add(1).min(PULL_MAX.into()) as usize;
    let broker = cx.broker().clone();
    // The read keeps the permit even if the caller disconnects.
    let read = move || (broker.charge_reads(|| reader.read(from, count)), reader.bounds(), permit);
    let (page, (_, partition_end), permit) = spawn_blocking(read).await?;
    drop(permit);
    let (messages, next) =
        page.map_err(|error| HttpError::from(error).for_resource("stream", &name))?;

    let next = if next <= last && next < partition_end { Some(next) } else { None };
    let mut result = RepublishedRecords { next, ..RepublishedRecords::default() };
    let audited = cx.begin_audit(format!("republish stream {name}"));
    let began = Instant::now();
    let mut outcome = Ok(());
    for (offset, message) in messages.into_iter().take_while(|(offset, _)| *offset <= last) {
        if began.elapsed() >= REPUBLISH_TIME {
            result.next = Some(offset);
            break;
        }
        match send_again(&cx, &message, to_subject.as_ref()).await {
            Ok(true) => result.republished += 1,
            Ok(false) => result.skipped += 1,
            Err(error) => {
                let error = error.for_resource("record", &offset.to_string());
                outcome = Err(after_republishing(result.republished, error));
                break;
            }
        }
    }

    // Only a request that has republished something is audited.
    let was_rejected = result.republished == 0;
    audited.end(was_rejected);
    outcome.map(|()| Json(result))
}
