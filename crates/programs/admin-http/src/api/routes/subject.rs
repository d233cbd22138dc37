//! `/subject`: the names and records of one subject. The subject is a query parameter, because
//! proxies and browsers normalize the slashes and dots of a path.

use admin_api::{
    LIMIT, SubjectDetail, SubjectName, SubjectQuery, SubjectRecordQuery, SubjectRecords,
};
use broker::ReceiversQuery;
use broker_api::RequestError;
use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;

use super::prelude::*;
use super::records::with_decoded;
use super::subject_tree::PARTITIONS_COMPARED;
use crate::Services;
use crate::api::encoding::{record, retained_message, spelled, subject, text};
use crate::api::subject_scan::{ScanScope, StoredSubject, SubjectData, SubjectScan, run_blocking};
use crate::blocking::spawn_blocking;
use node::registry::protocols;

/// Number of records up to which the count of a subject is exact.
const COUNT_MAX: usize = 10_000;
/// Maximum number of records per page.
const RECORDS_MAX: u32 = 1_000;

define_routes!(show, records);

/// Fails unless the caller can subscribe to a subject.
pub(super) fn require_consume(cx: &ApiContext, subject: &Subject) -> ApiResult<()> {
    if cx.with_handle(|handle, conn| handle.can_receive(conn, subject)) {
        return Ok(());
    }
    let name = spelled(subject);
    let error = HttpError::from(RequestError::PermissionDenied).for_resource("subject", &name);
    Err(cx.explain(error.hint("reading messages requires the permission to consume")))
}

pub(super) fn receivers_query(cx: &ApiContext, subject: &Subject) -> ApiResult<ReceiversQuery> {
    // Each protocol has its own exchange for the subjects that start with `$`.
    let mut exchanges = vec![Exchange::SHARED];
    if subject.is_private() {
        exchanges.extend(cx.services()?.protocols.iter().copied().map(Exchange::named));
    }
    Ok(ReceiversQuery {
        subject: subject.clone(),
        exchanges,
        has_clients: cx.can_describe("connections"),
        unix_ms: driver::read_clocks().unix_ms,
    })
}

/// Finds the messages of a subject. Fails unless the caller can subscribe to it.
fn find<'a>(cx: &'a ApiContext, subject: &Subject) -> ApiResult<(SubjectScan<'a>, SubjectData)> {
    require_consume(cx, subject)?;
    let mut scan =
        SubjectScan::new(cx, &Filter::literal(subject), None, ScanScope::LogsAndRetained)?;
    let data = scan.next_subject()?.filter(|(found, _)| found == subject).map(|(_, data)| data);
    Ok((scan, data.unwrap_or_default()))
}

fn names(services: &Services, subject: &Subject) -> Vec<SubjectName> {
    let name = |(protocol, address): (&&str, &Option<std::net::SocketAddr>)| {
        let (name, exchange) = protocols::subject_name(protocol, subject);
        SubjectName {
            protocol: (*protocol).to_owned(),
            name: name.as_deref().map(text),
            exchange: exchange.map(str::to_owned),
            port: address.map(|address| address.port()),
        }
    };
    let all = services.protocols.iter().zip(&services.addresses);
    let is_shown = |name| protocols::serves_clients(name) && protocols::public_name(name) == name;
    all.filter(|(protocol, _)| is_shown(**protocol)).map(name).collect()
}

/// Returns the name of a subject in each protocol, and where its messages are stored. The subject
/// need not have any messages.
#[route(get, "/subject", AnsweredBy::Home)]
async fn show(
    cx: ApiContext,
    PlainQuery(request): PlainQuery<SubjectQuery>,
) -> ApiResult<Json<SubjectDetail>> {
    let subject = subject(&request.subject)?;
    let describe = move |cx: &ApiContext| {
        let (scan, data) = find(cx, &subject)?;
        let mut records = 0;
        for stored in &data.stored {
            if records <= COUNT_MAX {
                // One record beyond the maximum shows that the count is not exact.
                records += scan.reader(&subject, stored)?.count(COUNT_MAX + 1 - records)?;
            }
        }

        Ok(SubjectDetail {
            subject: spelled(&subject),
            names: names(cx.services()?, &subject),
            partitions: data.stored.iter().map(|stored| stored.view(&subject)).collect(),
            records: records.min(COUNT_MAX) as u64,
            records_exact: records <= COUNT_MAX,
            stores_transient: cx.broker().stores_transient(&receivers_query(cx, &subject)?),
            retained: data.retained.map(|retained| retained_message(&retained)),
        })
    };
    run_blocking(cx, describe).await.map(Json)
}

/// Reads the records of one subject from one partition, by offset, by time or from the end.
#[route(get, "/subject/records", AnsweredBy::Home, body = SubjectRecords)]
async fn records(
    cx: ApiContext,
    PlainQuery(request): PlainQuery<SubjectRecordQuery>,
) -> ApiResult<Response> {
    let positions = [request.offset.is_some(), request.time.is_some(), request.before.is_some()];
    if positions.iter().filter(|given| **given).count() > 1 {
        return Err(HttpError::invalid("specify at most one of offset, time and before"));
    }
    if request.limit.is_some_and(|limit| !(1..=RECORDS_MAX).contains(&limit)) {
        return Err(HttpError::invalid(format!("limit must be between 1 and {RECORDS_MAX}")));
    }

    let permit = cx.page_permit().await;
    let max_bytes = permit.max_bytes();
    // The read can block on the disk. It keeps the permit even if the caller disconnects.
    let read = spawn_blocking(move || {
        let found = cx.broker().charge_reads(|| read(&cx, &request, max_bytes));
        (found, cx, permit)
    });
    let (found, cx, permit) = read.await?;
    let (mut page, payloads) = found?;

    if let Some(stream) = &page.stream {
        page.items = with_decoded(&cx, stream, page.items, payloads).await;
    }
    permit.respond(&page)
}

/// Returns a page of a subject's records from one partition, and their payloads in the same order.
/// Both are empty if no selected partition stores the subject.
fn read(
    cx: &ApiContext,
    request: &SubjectRecordQuery,
    max_bytes: usize,
) -> ApiResult<(SubjectRecords, Vec<Option<Bytes>>)> {
    let subject = subject(&request.subject)?;
    let (scan, data) = find(cx, &subject)?;

    // Of the selected partitions, the one with the subject's newest record is read.
    let is_selected = |stored: &&StoredSubject| {
        request.stream.as_ref().is_none_or(|stream| stream.as_bytes() == stored.partition.stream)
            && request.partition.is_none_or(|partition| partition == stored.partition.number)
    };
    let mut candidates = Vec::new();
    for stored in data.stored.iter().filter(is_selected).take(PARTITIONS_COMPARED) {
        let last = scan.reader(&subject, stored)?.last()?;
        candidates.push((last.map(|message| message.record.timestamp_ms), stored));
    }
    let Some((_, stored)) = candidates.into_iter().max_by_key(|(time_ms, _)| *time_ms) else {
        return Ok(Default::default());
    };

    let reader = scan.reader(&subject, stored)?.with_max_bytes(max_bytes);
    let limit = request.limit.unwrap_or(LIMIT) as usize;
    let page = match (request.offset, request.time) {
        (Some(offset), _) => reader.read_from(offset, limit)?,
        (None, Some(time_ms)) => reader.read_from(reader.offset_at(time_ms)?, limit)?,
        (None, None) => reader.read_before(request.before.unwrap_or(u64::MAX), limit)?,
    };

    let payloads = page.messages.iter().map(|(_, message)| message.record.value.clone()).collect();
    let records = SubjectRecords {
        stream: Some(text(&stored.partition.stream)),
        partition: Some(stored.partition.number),
        items: page.messages.iter().map(|(offset, message)| record(*offset, message)).collect(),
        older: page.older,
        newer: page.newer,
    };
    Ok((records, payloads))
}
