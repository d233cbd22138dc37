//! `/receivers`: everything that gets the messages of one subject, in all protocols.

use std::collections::BTreeMap;

use admin_api::{Connection, Receiver, ReceiverKind, Receivers, StreamTaskState, SubjectQuery};
use broker::{ReceiverObject, SubjectReceiver, SubjectReceivers};
use broker_api::{ClientLabel, ConnId};
use model::filter::Filter;
use model::system_subjects::is_admin_subject;
use node::registry::rules::{Rule, RuleKind};

use super::prelude::*;
use super::search::ScanPermit;
use super::subject::{receivers_query, require_consume};
use super::{connections, rules};
use crate::api::encoding::{Spelling, spelled, subject, text};
use crate::blocking::spawn_blocking;
use node::monitor::consumer_ref;

/// The areas of `admin` grants without which some kinds of receivers are not listed.
const AREAS: [&str; 3] = ["connections", "pipelines", "connectors"];

define_routes!(list);

/// Lists the subscriptions, sessions, queues, streams, consumers and rules that get the next message of
/// a subject. The caller must be able to consume the subject, and sees only what it can describe.
#[route(get, "/receivers", AnsweredBy::Home)]
async fn list(
    cx: ApiContext,
    PlainQuery(request): PlainQuery<SubjectQuery>,
) -> ApiResult<Json<Receivers>> {
    let subject = subject(&request.subject)?;
    require_consume(&cx, &subject)?;
    let query = receivers_query(&cx, &subject)?;
    let stores_transient = cx.broker().stores_transient(&query);

    let broker = cx.broker().clone();
    let conn = cx.with_handle(|_, conn| conn);
    let permit = ScanPermit::acquire(&cx).await;
    let lookup = spawn_blocking(move || {
        let _permit = permit;
        broker.subject_receivers(conn, &query)
    });
    let found = lookup.await?;

    let wanted = found.receivers.iter().filter_map(connection_of).collect();
    let open = connections::find(cx.services()?, wanted).await;
    let open = open.into_iter().map(|(snapshot, view)| (snapshot.conn, view)).collect();
    let mut items: Vec<_> = found.receivers.iter().map(|receiver| view(receiver, &open)).collect();

    for rule in rules::rules(&cx)?.all().await {
        items.extend(rule_receiver(&cx, &rule, &found));
    }

    let hidden =
        AREAS.into_iter().filter(|area| !cx.can_describe(area)).map(str::to_owned).collect();
    Ok(Json(Receivers { items, stores_transient, hidden, truncated: found.is_truncated }))
}

fn connection_of(receiver: &SubjectReceiver) -> Option<ConnId> {
    match receiver.object {
        ReceiverObject::Subscription(conn, _) | ReceiverObject::Reader(conn, _) => Some(conn),
        ReceiverObject::Consumer(_)
        | ReceiverObject::Stream(_)
        | ReceiverObject::View(_)
        | ReceiverObject::Republish(_) => None,
    }
}

/// Describes a receiver. `open` lacks the clients inside the server, such as HTTP requests.
fn view(receiver: &SubjectReceiver, open: &BTreeMap<ConnId, Connection>) -> Receiver {
    let connection = connection_of(receiver).and_then(|conn| open.get(&conn));
    let client = |kind, label: &ClientLabel| Receiver {
        user: label.user().map(str::to_owned),
        connection: connection.map(|connection| connection.id.clone()),
        protocol: connection.map(|connection| connection.protocol.clone()),
        ..Receiver::new(kind, label.client().unwrap_or_default().to_owned())
    };
    let object = match &receiver.object {
        ReceiverObject::Subscription(_, label) => client(ReceiverKind::Subscription, label),
        ReceiverObject::Reader(_, label) => client(ReceiverKind::Reader, label),
        ReceiverObject::Consumer(key) => Receiver {
            consumer: consumer_ref(key),
            ..Receiver::new(ReceiverKind::Consumer, text(&key.name))
        },
        ReceiverObject::Stream(name) => Receiver::new(ReceiverKind::Stream, text(name)),
        ReceiverObject::View(name) => Receiver::new(ReceiverKind::View, text(name)),
        ReceiverObject::Republish(to) => Receiver::new(ReceiverKind::Republish, spelled(to)),
    };

    let spell = |filter: &Filter| match connection {
        Some(connection) => Spelling::of_protocol(&connection.protocol).filter(filter),
        None => spelled(filter),
    };
    Receiver {
        filter: receiver.filter.as_ref().map(spell),
        group: receiver.group.as_deref().map(text),
        stream: receiver.stream.as_deref().map(text),
        offline: receiver.is_offline,
        conditional: receiver.is_conditional,
        ..object
    }
}

/// Describes a pipeline or a connector, if the caller can see it and it reads one of the streams that
/// store the messages.
fn rule_receiver(cx: &ApiContext, rule: &Rule, found: &SubjectReceivers) -> Option<Receiver> {
    let (kind, area) = match rule.key.kind {
        RuleKind::Pipeline => (ReceiverKind::Pipeline, "pipelines"),
        RuleKind::Connector => (ReceiverKind::Connector, "connectors"),
    };
    if rule.key.tenant != *cx.broker().tenant() || !cx.can_describe(area) {
        return None;
    }

    // A rule that names no stream reads the original records, and not their copies.
    let input = rule.input()?;
    let stream = input.stream.as_ref().map_or(&found.stream[..], String::as_bytes);
    let stored_subject = found.stored_as.get(stream)?;
    let allows_wildcards = !is_admin_subject(stored_subject.as_bytes());
    let mut filters = input.filter.iter().filter(|filter| allows_wildcards || filter.is_literal());
    let filter = filters.find(|filter| filter.matches(stored_subject))?;
    Some(Receiver {
        filter: Some(spelled(filter)),
        stream: input.stream.clone(),
        offline: !matches!(
            rule.monitor.status().state,
            StreamTaskState::Running | StreamTaskState::Rejecting
        ),
        ..Receiver::new(kind, rule.key.name.clone())
    })
}
