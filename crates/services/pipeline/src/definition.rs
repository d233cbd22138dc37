//! The settings of a pipeline. `docs/reference/pipelines.md` describes them.

use std::collections::BTreeSet;

use model::subject::Subject;
use security::TenantName;
use service::task::{Input, SubjectTemplate};

/// The settings of a pipeline. Expressions are CEL, and durations are in milliseconds.
#[derive(Clone, Debug)]
pub struct Definition {
    /// These settings in TOML, from which another process can compile the same pipeline.
    pub source: String,
    /// The name.
    pub name: String,
    /// The tenant.
    pub tenant: TenantName,
    /// The input.
    pub input: Input,
    /// The output subject.
    pub to: SubjectTemplate,
    /// `true` if each result also becomes the retained message of its subject.
    pub retain: bool,
    /// The subject for records that cannot be processed.
    pub dead_letter: Subject,
    /// The expression that gives the items of a record, which are then processed one by one.
    pub for_each: Option<String>,
    /// The condition that a record must meet.
    pub filter: Option<String>,
    /// The fields of the output and their expressions. If empty, the payload is unchanged.
    pub select: Vec<(String, String)>,
    /// The expression that gives the payload of the output as plain text.
    pub text: Option<String>,
    /// The expression that gives the group of a record. The default is its subject.
    pub group_by: Option<String>,
    /// The expression whose value must differ from the previous one of the group.
    pub on_change: Option<String>,
    /// The time after which an unchanged value passes again.
    pub repeat_after_ms: Option<u64>,
    /// The windows.
    pub window: Option<WindowDefinition>,
    /// The detection of groups that get no records.
    pub silence: Option<SilenceDefinition>,
    /// The batches.
    pub batch: Option<BatchDefinition>,
    /// Maximum estimated size of the state in bytes.
    pub max_state_bytes: usize,
    /// The time without records after which a group without open windows is forgotten.
    pub key_expiry_ms: u64,
}

/// The settings of event-time windows.
#[derive(Clone, Debug)]
pub struct WindowDefinition {
    /// The length of a window.
    pub size_ms: u64,
    /// The interval between the starts of two windows. It equals the size for tumbling windows.
    pub slide_ms: u64,
    /// The expression that gives the event time. The default is the record's timestamp.
    pub time: Option<String>,
    /// The unit of that time in nanoseconds, or `None` if it is a text in RFC 3339.
    pub time_unit_ns: Option<u32>,
    /// The event time for which a window stays open after its end.
    pub lateness_ms: u64,
    /// The additional time after which a window of a group without records closes.
    pub idle_ms: u64,
    /// `true` to drop late records instead of publishing them as dead letters.
    pub drop_late: bool,
    /// The fields of the result and their aggregates, such as `mean(value.temp)`.
    pub aggregates: Vec<(String, String)>,
}

/// The settings of a pipeline that reports the groups which get no records.
#[derive(Clone, Debug)]
pub struct SilenceDefinition {
    /// The time without a record after which a group is silent.
    pub after_ms: u64,
    /// The groups that are watched from the start. If empty, each is watched from its first record.
    pub groups: BTreeSet<String>,
    /// `true` to raise an alarm instead of publishing. The output subject then only selects the stream
    /// that stores the state.
    pub raises_alarm: bool,
}

impl Definition {
    /// Returns `true` if the pipeline raises an alarm instead of publishing results.
    pub fn raises_alarm(&self) -> bool {
        self.silence.as_ref().is_some_and(|silence| silence.raises_alarm)
    }

    /// Returns `true` if the pipeline needs the records of all partitions in the order of their
    /// timestamps.
    pub fn reads_by_time(&self) -> bool {
        self.window.is_some() || self.silence.is_some()
    }

    /// Returns `true` if the results of a pipeline can cause results of this one. They have no client
    /// id, so a pipeline that watches clients skips them.
    pub(crate) fn can_loop(&self) -> bool {
        let watches_clients =
            self.silence.is_some() && self.group_by.as_deref() == Some("client_id");
        !watches_clients && !self.raises_alarm()
    }
}

/// The settings of batches.
#[derive(Clone, Copy, Debug)]
pub struct BatchDefinition {
    /// Maximum number of values in a batch.
    pub size: usize,
    /// Maximum time for which a value waits for a full batch.
    pub timeout_ms: u64,
}

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {message}")]
pub struct DefinitionError {
    /// The configuration key.
    pub key: &'static str,
    /// The reason.
    pub message: String,
}
