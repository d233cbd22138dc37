//! Evaluates the CEL expression of a search. The server neither compiles nor runs it: it sends the
//! records that meet the other conditions to a sandbox process (ADR 136).

use std::collections::HashMap;
use std::sync::Arc;

use admin_api::{Content, Header};
use broker_api::Message;
use model::record::{Properties, Record, Sender};
use model::subject::Subject;
use node::os::sandbox::SandboxSlot;
use pipeline::Condition;
use serde::{Deserialize, Serialize};
use service::task::InputRecord;

use super::encoding::{from_content, headers_of, text, to_content};
use super::{ApiContext, ApiResult, HttpError, sandbox};
use crate::blocking::spawn_blocking;

/// Maximum length of the reason for a failure, in characters. It can quote a payload.
const REASON_CHARS_MAX: usize = 300;

/// The input of a sandbox process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExpressionJob {
    expression: String,
    records: Vec<Candidate>,
    /// Converts the payloads that have a schema to JSON.
    #[cfg(feature = "standard")]
    decode: Option<schema_registry::DecodeJob>,
}

/// The parts of a record that an expression can read.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Candidate {
    /// The canonical form.
    subject: String,
    time_ms: i64,
    key: Option<Content>,
    value: Option<Content>,
    headers: Vec<Header>,
    /// The client id and the user.
    sender: Option<(String, String)>,
}

/// The result of an [`ExpressionJob`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Verdicts {
    /// Whether each record matches, or `None` if the expression has failed for it.
    pub(super) matches: Vec<Option<bool>>,
    /// The reason for the first failure.
    pub(super) error: Option<String>,
}

impl Candidate {
    pub(super) fn of(message: &Message) -> Self {
        Self::new(message.subject(), &message.record)
    }

    pub(super) fn new(subject: Option<&Subject>, record: &Record) -> Self {
        Self {
            subject: subject.map(|it| text(it.as_bytes())).unwrap_or_default(),
            time_ms: record.timestamp_ms,
            key: record.key.as_ref().map(to_content),
            value: record.value.as_ref().map(to_content),
            headers: headers_of(record),
            sender: record.sender().map(|sender| (text(&sender.client), text(&sender.user))),
        }
    }

    pub(super) fn into_input(self, decoded: Option<String>) -> InputRecord {
        let bytes = |content: Option<Content>| from_content(content?).ok();
        let header = |Header { name, value }| model::record::Header {
            name: name.into(),
            value: bytes(value),
        };
        let properties = self.sender.map(|(client, user)| Properties {
            sender: Some(Arc::new(Sender {
                client: client.into(),
                user: user.into(),
                is_will: false,
            })),
            ..Properties::default()
        });

        let record = Record {
            key: bytes(self.key),
            value: bytes(decoded.map(Content::Text).or(self.value)),
            headers: self.headers.into_iter().map(header).collect(),
            timestamp_ms: self.time_ms,
            properties: properties.map(Into::into),
            ..Record::default()
        };
        let subject = Subject::from_canonical(self.subject.into()).unwrap_or(Subject::NONE);
        InputRecord { partition: 0, epoch: 0, offset: 0, subject, record }
    }
}

impl ExpressionJob {
    /// Runs the job without any limit. It fails if the expression is invalid.
    pub(super) fn run_unconfined(self) -> Result<Verdicts, String> {
        let condition = Condition::compile(&self.expression)?;
        #[cfg(feature = "standard")]
        let mut decoded: HashMap<_, _> =
            self.decode.iter().flat_map(|job| job.decode_unconfined()).collect();
        #[cfg(not(feature = "standard"))]
        let mut decoded = HashMap::<usize, String>::new();

        let mut verdicts = Verdicts::default();
        for (index, candidate) in self.records.into_iter().enumerate() {
            let result = condition.matches(&candidate.into_input(decoded.remove(&index)));
            if let (Err(reason), None) = (&result, &verdicts.error) {
                verdicts.error = Some(reason.chars().take(REASON_CHARS_MAX).collect());
            }
            verdicts.matches.push(result.ok());
        }
        Ok(verdicts)
    }
}

/// Evaluates one expression for one request. Dropping it kills the running process.
pub(super) struct Evaluator<'a> {
    expression: &'a str,
    slot: SandboxSlot,
    #[cfg(feature = "standard")]
    decoder: Option<super::schemas::Decoder>,
}

impl<'a> Evaluator<'a> {
    /// Waits until the caller can use the sandbox.
    #[cfg_attr(not(feature = "standard"), expect(unused, reason = "the build has no schemas"))]
    pub(super) async fn new(cx: &ApiContext, stream: &str, expression: &'a str) -> Self {
        Self {
            expression,
            slot: sandbox::slot(cx).await,
            #[cfg(feature = "standard")]
            decoder: super::schemas::Decoder::of(cx, stream),
        }
    }

    /// Evaluates the expression for each message. Without messages, it only checks the expression.
    pub(super) async fn evaluate(&self, messages: Vec<Arc<Message>>) -> ApiResult<Verdicts> {
        let runner = self.slot.runner();
        let expression = self.expression.to_owned();
        #[cfg(feature = "standard")]
        let decoder = self.decoder.clone();
        let run = spawn_blocking(move || {
            let job = ExpressionJob {
                expression,
                records: messages.iter().map(|message| Candidate::of(message)).collect(),
                #[cfg(feature = "standard")]
                decode: decoder.and_then(|decoder| {
                    decoder.job(&Vec::from_iter(messages.iter().map(|it| it.record.value.clone())))
                }),
            };
            runner.run::<Result<Verdicts, String>>(sandbox::EVALUATE_SEARCH, &job)
        });

        let result = run.await?;
        let result = result.map_err(|error| sandbox::failure("the expression", &error))?;
        result.map_err(HttpError::invalid)
    }
}
