//! Publishes the records that a task cannot process, with the reason in a header.

use std::sync::Arc;

use crate::{LocalClient, PendingReply, now_ms};
use broker_api::{
    AckLevel, InheritDenies, Limit, Original, Publish, Request, RequestError, StreamRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use model::record::{Address, DeliveryGuarantee, Header, Properties, Record};
use model::subject::Subject;
use model::system_subjects::is_admin_subject;

use crate::task::{Destination, Input, InputRecord, Reason, TaskError, TaskMonitor, find_streams};

/// The header with the reason. It is the first of those that a task adds.
const REASON_HEADER: &str = "Robust-Error";
/// The header that names the task that has rejected a record.
const TASK_HEADER: &str = "Robust-Error-Task";
const SUBJECT_HEADER: &str = "Robust-Error-Subject";
const REMOTE_HEADER: &str = "Robust-Error-Remote";
const PARTITION_HEADER: &str = "Robust-Error-Partition";
const OFFSET_HEADER: &str = "Robust-Error-Offset";
const TIMESTAMP_HEADER: &str = "Robust-Error-Timestamp";
const REPLY_HEADER: &str = "Robust-Error-Reply-To";
/// The end of the reason of a dead letter without the original content.
const OMITTED: &str = "; the content is omitted";
/// Maximum length of the reason and of the subject in a header, in characters.
const HEADER_CHARS_MAX: usize = 500;

/// A record that a task cannot process.
#[derive(Clone, Debug)]
pub struct Rejected {
    /// The subject or topic of the record.
    pub subject: String,
    /// `true` if `subject` and `position` are those of a remote system.
    pub is_remote: bool,
    /// Its partition and offset, if it was read from a log.
    pub position: Option<(u32, u64)>,
    /// The record.
    pub record: Record,
    /// The reason.
    pub reason: Reason,
}

impl Rejected {
    /// Reverses [`DeadLetters::letter`]. Returns the task, as in `pipeline alerts`, and its record.
    pub fn of_letter(letter: &Record) -> Option<(String, Self)> {
        let first = letter.headers.iter().rposition(|header| header.name == REASON_HEADER)?;
        let (original, added) = letter.headers.split_at(first);
        let get = |name: &str| {
            let value = added.iter().find(|header| header.name == name)?.value.as_ref()?;
            String::from_utf8(value.to_vec()).ok()
        };

        let position =
            || Some((get(PARTITION_HEADER)?.parse().ok()?, get(OFFSET_HEADER)?.parse().ok()?));
        let timestamp_ms = get(TIMESTAMP_HEADER).and_then(|text| text.parse().ok());
        let timestamp_ms = timestamp_ms.unwrap_or(letter.timestamp_ms);
        let rejected = Self {
            subject: get(SUBJECT_HEADER)?,
            is_remote: get(REMOTE_HEADER).is_some(),
            position: position(),
            record: Record { headers: original.to_vec(), timestamp_ms, ..letter.clone() },
            reason: Reason::with_summary("the record was rejected before", get(REASON_HEADER)?),
        };
        Some((get(TASK_HEADER)?, rejected))
    }

    /// Returns `false` if the dead letter lacks the payload of its record.
    pub(super) fn has_content(&self) -> bool {
        let is_withheld =
            is_admin_subject(self.subject.as_bytes()) || self.reason.text.ends_with(OMITTED);
        !is_withheld || !self.record.payload().is_empty()
    }

    /// Returns the record as the task has read it, unless it is not part of this input.
    pub fn into_input(self, input: &Input) -> Option<InputRecord> {
        let subject = self.local_subject().filter(|subject| input.filter.matches(subject))?;
        if is_admin_subject(self.subject.as_bytes()) {
            return None;
        }
        let (partition, offset) = self.position?;
        Some(InputRecord { partition, epoch: 0, offset, subject, record: self.record })
    }

    /// Returns the subject on this server, unless it is remote or its header can be truncated.
    pub fn local_subject(&self) -> Option<Subject> {
        let is_known = !self.is_remote && self.subject.chars().count() < HEADER_CHARS_MAX;
        if is_known { Subject::from_canonical(self.subject.clone().into()).ok() } else { None }
    }
}

/// Returns the properties that a dead letter keeps. The protocol's own encoding would hide the added
/// headers, and a reply address would let every reader reply with the task's permissions.
fn kept_properties(properties: Properties) -> Properties {
    let Properties { content_type, correlation, message_id, priority, text, .. } = properties;
    Properties { content_type, correlation, message_id, priority, text, ..Properties::default() }
}

/// Returns `true` if a write has failed because of a record's content, so that a retry cannot help.
pub fn is_record_error(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::TooLarge(_)
            | RequestError::InvalidRecord(_)
            | RequestError::MissingKeys(_)
            | RequestError::InvalidName
            | RequestError::Reserved
            | RequestError::Limit(Limit::HeadersPerMessage)
    )
}

/// Publishes a record as a persistent message. The reply follows its commit.
fn publish(client: &LocalClient, subject: Subject, record: Record) -> PendingReply {
    let record = Record { guarantee: DeliveryGuarantee::AtLeastOnce, ..record };
    let publish = Publish::new(Address::shared(subject), record);
    client.send(Request::Publish(Publish { ack_level: AckLevel::Stored, ..publish }))
}

/// Returns the dead-letter subject of a task that names none. `noun` is `pipeline` or `connector`.
pub fn default_dead_letter_subject(noun: &str, name: &str) -> String {
    format!("dead-letter/{noun}/{name}")
}

/// Returns the messages that the dead letters and the status of a task can quote: those of its input,
/// and those that it has failed to publish to its destinations. `system` is a privileged client.
///
/// # Errors
///
/// Fails like [`find_streams`].
pub async fn find_originals(
    system: &LocalClient,
    input: Option<&Input>,
    destinations: &[Destination],
) -> Result<Vec<Original>, TaskError> {
    let mut originals = Vec::new();
    if let Some(input) = input {
        for stream in find_streams(system, input).await? {
            originals.push(Original::Stream(stream.name, input.filter.iter().cloned().collect()));
        }
    }

    originals.extend(destinations.iter().map(|destination| match destination {
        Destination::Subjects(filter) => Original::Subjects(filter.clone()),
        Destination::Queue(name) => Original::Queue(name.clone().into()),
    }));
    Ok(originals)
}

/// The dead-letter subject of one task.
#[derive(Debug)]
pub struct DeadLetters {
    subject: Subject,
    /// Everything to which the task can publish.
    destinations: Vec<Destination>,
    /// A privileged client.
    system: Arc<LocalClient>,
    monitor: Arc<TaskMonitor>,
    log: LogThrottle,
}

impl DeadLetters {
    /// Creates the dead-letter destination of the monitor's task. `destinations` is everything to which
    /// the task can publish, and `system` is from [`TaskMonitor::connect_system`].
    pub fn new(
        subject: Subject,
        destinations: Vec<Destination>,
        system: Arc<LocalClient>,
        monitor: Arc<TaskMonitor>,
    ) -> Self {
        Self { subject, destinations, system, monitor, log: LogThrottle::new(1) }
    }

    /// Makes the denies of the task's records cover their dead letters (ADR 161). It must precede each
    /// write of dead letters, because the input can have got further streams.
    ///
    /// # Errors
    ///
    /// Fails if the broker cannot store that.
    pub async fn inherit_denies(&self) -> Result<(), TaskError> {
        // A subject that the task's author has named keeps its own grants.
        if self.subject.as_bytes() != self.monitor.default_dead_letter_subject().as_bytes() {
            return Ok(());
        }

        let input = self.monitor.input();
        let mut originals =
            find_originals(&self.system, input.as_ref(), &self.destinations).await?;
        let own = Original::Subjects(Filter::literal(&self.subject));
        originals.retain(|original| *original != own);

        let request = InheritDenies { subject: self.subject.clone(), originals };
        let request = Request::Stream(StreamRequest::InheritDenies(Box::new(request)));
        let failed = |error| {
            TaskError::failed(format!("protect the dead letters on {}", self.subject), error)
        };
        self.system.send(request).await.map(drop).map_err(failed)
    }

    /// Returns the subject.
    pub fn subject(&self) -> &Subject {
        &self.subject
    }

    /// Returns `true` if a record is a dead letter of this task.
    pub fn is_own(&self, record: &Record) -> bool {
        let task = Some(self.monitor.label().as_bytes());
        record.headers.iter().any(|one| one.name == TASK_HEADER && one.value.as_deref() == task)
    }

    /// Removes and counts the records that are already dead letters of this task. Without this, a
    /// task whose filter matches its dead-letter subject would never finish.
    pub fn drop_repeated(&self, rejected: &mut Vec<Rejected>) {
        let before = rejected.len();
        rejected.retain(|one| !self.is_own(&one.record));
        self.monitor.count_dropped(before - rejected.len(), "their dead letters were rejected too");
    }

    /// Returns the dead letter for a record.
    pub fn letter(&self, rejected: &Rejected) -> Record {
        let Record { key, mut value, headers, properties, .. } = rejected.record.clone();
        let mut reason = rejected.reason.text.as_str();
        // The readers of a dead letter need no `admin` grant, and the reason can quote
        // the event. The server's log has all events anyway.
        if !rejected.is_remote && is_admin_subject(rejected.subject.as_bytes()) {
            if self.log.admit(now_ms()).is_some() {
                tracing::warn!(
                    reason,
                    "{} rejected an audit event or an alarm",
                    self.monitor.label()
                );
            }
            value = None;
            reason = "an alarm or an audit event was rejected; the server's log has the reason";
        }

        let reply_to = properties.as_ref().and_then(|properties| properties.reply_to.clone());
        let properties = properties.map(|properties| Box::new(kept_properties(*properties)));
        let mut letter = Record { key, value, headers, properties, ..Record::default() };
        letter.guarantee = DeliveryGuarantee::AtLeastOnce;

        let mut add = |name: &'static str, text: &str| {
            let text = text.chars().take(HEADER_CHARS_MAX);
            let text: String = text
                .map(|character| if character.is_control() { ' ' } else { character })
                .collect();
            letter.headers.push(Header { name: name.into(), value: Some(Bytes::from(text)) });
        };
        add(REASON_HEADER, reason);
        add(TASK_HEADER, self.monitor.label());
        add(SUBJECT_HEADER, &rejected.subject);
        if let Some((partition, offset)) = rejected.position {
            add(PARTITION_HEADER, &partition.to_string());
            add(OFFSET_HEADER, &offset.to_string());
        }
        if rejected.record.timestamp_ms != 0 {
            add(TIMESTAMP_HEADER, &rejected.record.timestamp_ms.to_string());
        }
        if rejected.is_remote {
            add(REMOTE_HEADER, "true");
        }
        match reply_to {
            Some(Address::Subject(_, subject)) => add(REPLY_HEADER, &subject.to_string()),
            Some(Address::Queue(name)) => add(REPLY_HEADER, &String::from_utf8_lossy(&name)),
            None => {}
        }
        letter
    }

    /// Counts and logs dead letters that have been stored. The log omits the reasons, because they
    /// can quote payloads.
    pub fn count(&self, rejected: &[Rejected]) {
        let letters = rejected.len();
        if letters == 0 {
            return;
        }
        self.monitor.count_rejected(rejected);
        if self.log.admit(now_ms()).is_some() {
            let task = self.monitor.label();
            let subject = &self.subject;
            tracing::warn!("{task} rejected {letters} records; read the reasons on {subject}");
        }
    }

    /// Publishes dead letters and waits for their commit. A dead letter that the broker rejects,
    /// for example because of its size, is published without the original content.
    ///
    /// # Errors
    ///
    /// Fails if a dead letter cannot be stored.
    pub async fn publish(
        &self,
        client: &LocalClient,
        mut rejected: Vec<Rejected>,
    ) -> Result<(), TaskError> {
        self.drop_repeated(&mut rejected);
        if rejected.is_empty() {
            return Ok(());
        }
        Box::pin(self.inherit_denies()).await?;

        let send =
            |original: &Rejected| publish(client, self.subject.clone(), self.letter(original));
        let replies: Vec<PendingReply> = rejected.iter().map(send).collect();

        for (reply, original) in replies.into_iter().zip(&rejected) {
            let result = match reply.await {
                Err(error) if is_record_error(&error) => {
                    let chars = HEADER_CHARS_MAX - OMITTED.len();
                    let reason = format!("{:.chars$}{OMITTED}", original.reason).into();
                    send(&Rejected { record: Record::default(), reason, ..original.clone() }).await
                }
                result => result,
            };
            result.map_err(|error| {
                TaskError::failed(format!("publish a dead letter to {}", self.subject), error)
            })?;
        }

        self.count(&rejected);
        Ok(())
    }
}
