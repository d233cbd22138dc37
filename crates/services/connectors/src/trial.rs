//! Tests a definition without delivering a record.

use std::time::Duration;

use admin_api::PipelineOutput;
use service::task::{InputRecord, TaskError};

use crate::transport::open_stream;
use crate::{Definition, Kind, WebhookFormat, amqp, kafka, mqtt, table, webhook};

/// Maximum time for which a test waits for the remote system.
const PROBE_TIME_MAX: Duration = Duration::from_secs(10);

/// Connects to the remote system and logs in. The receiver of a webhook gets no request.
///
/// # Errors
///
/// Returns the error with which the connector would fail.
pub async fn probe(definition: &Definition) -> Result<(), TaskError> {
    let Definition { name, kind, remote, .. } = definition;
    // The client id of the connector itself would take its session over.
    let id = &format!("{name}-test-{}", service::now_ms());
    let attempt = async {
        match kind {
            Kind::MqttSink { .. } | Kind::MqttSource { .. } => mqtt::probe(remote, id).await,
            Kind::AmqpSink { .. } | Kind::AmqpSource { .. } => amqp::probe(remote, id).await,
            Kind::KafkaSink { .. } => kafka::probe(remote, id, None).await,
            Kind::KafkaSource { topic, .. } => kafka::probe(remote, id, Some(topic)).await,
            Kind::TopicCopies { topics, .. } => {
                for topic in topics {
                    kafka::probe(remote, id, Some(topic)).await?;
                }
                Ok(())
            }
            Kind::TableSink { table, .. } => table::probe(definition, table).await,
            Kind::WebhookSink { .. } => {
                let address = remote.addresses.first().map_or("", String::as_str);
                let opened = open_stream(remote, address).await.map(drop);
                opened.map_err(|error| TaskError::failed(format!("connect to {remote}"), error))
            }
        }
    };

    let limit = remote.timeout.min(PROBE_TIME_MAX);
    let result = tokio::time::timeout(limit, Box::pin(attempt)).await;
    result.unwrap_or_else(|_| Err(TaskError(format!("{remote} did not answer within {limit:?}"))))
}

/// Returns what a sink would send for a record, or else its dead letter.
pub fn preview(definition: &Definition, input: &InputRecord) -> PipelineOutput {
    let subject = input.subject.to_string();
    let payload = String::from_utf8_lossy(&input.record.payload()).into_owned();
    let sent = match &definition.kind {
        Kind::MqttSink { to, .. } | Kind::AmqpSink { to, .. } => {
            to.render(&subject, "").map(|topic| (topic.to_string(), payload.clone()))
        }
        Kind::KafkaSink { topic, .. } => Ok((topic.clone(), payload.clone())),
        Kind::TableSink { table, .. } => table::preview(table, input).map(|row| (subject, row)),
        Kind::WebhookSink { format: WebhookFormat::Json, .. } => {
            Ok((subject, webhook::to_json(input).to_string()))
        }
        Kind::WebhookSink { format: WebhookFormat::Template(body), .. } => {
            body.render(input).map(|text| (subject, text))
        }
        Kind::WebhookSink { format: WebhookFormat::Raw, .. }
        | Kind::MqttSource { .. }
        | Kind::KafkaSource { .. }
        | Kind::TopicCopies { .. }
        | Kind::AmqpSource { .. } => Ok((subject, payload.clone())),
    };

    match sent {
        Ok((subject, payload)) => PipelineOutput { subject, payload, error: None },
        Err(reason) => {
            let subject = definition.dead_letter.to_string();
            PipelineOutput { subject, payload, error: Some(reason) }
        }
    }
}
