//! Turns input records into output records. It does no I/O and reads no clock.
//!
//! Timeouts use the input clock: the highest record timestamp so far, or the wall clock while there
//! is no backlog. A backlog therefore gives the results that live processing would have given.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use model::record::{DeliveryGuarantee, Record};
use model::subject::Subject;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};
use service::task::{InputRecord, Rejected};

use crate::clock::{ClockSteps, GroupClock, StepRemedy};
use crate::expression::{Scope, parse_payload, payload};
use crate::plan::{Plan, WINDOW_FIELDS, WindowPlan};
use crate::sparkplug::Births;
use crate::window::{Accumulator, ClosedWindow, Function, Windows};

/// The number of records, and their size in bytes, at which an [`Output`] must be committed.
const OUTPUT_RECORDS_MAX: usize = 2_000;
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// The size in bytes after which a batch is complete.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// Maximum size of a group's name, and of a value that a group stores, in bytes.
const GROUP_BYTES_MAX: usize = 1 << 10;
const STORED_VALUE_BYTES_MAX: usize = 4 << 10;
/// The estimated memory of a group or batch without its texts, including its timer.
const ENTRY_BYTES: usize = 224;

/// The records that a processor has produced since the last commit.
#[derive(Debug, Default)]
pub(crate) struct Output {
    pub(crate) records: Vec<(Subject, Record)>,
    pub(crate) rejected: Vec<Rejected>,
    /// The size of `records` and `rejected` in bytes.
    pub(crate) bytes: usize,
}

impl Output {
    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.rejected.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.records.len() + self.rejected.len() >= OUTPUT_RECORDS_MAX
            || self.bytes >= OUTPUT_BYTES_MAX
    }

    pub(crate) fn push(&mut self, subject: Subject, record: Record, retain: bool) {
        self.bytes += subject.as_bytes().len() + record.size();
        let record = Record { guarantee: DeliveryGuarantee::AtLeastOnce, retain, ..record };
        self.records.push((subject, record));
    }
}

/// The fate of an input record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// It was published, or added to a window or batch.
    Used,
    /// `filter` or `on_change` has skipped it.
    Filtered,
    /// It was late and was dropped.
    Dropped,
    /// It is in [`Output::rejected`].
    Rejected,
}

/// The field names are short, because each checkpoint repeats them for every group.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Group {
    /// The input clock at the last record.
    #[serde(rename = "t")]
    seen_ms: i64,
    /// The last value that has passed `on_change`, and the input clock at that time.
    #[serde(rename = "l", default, skip_serializing_if = "Option::is_none")]
    last: Option<(String, i64)>,
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    windows: Option<Windows>,
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    clock: Option<Box<GroupClock>>,
    /// The time of the group's timer. It can be earlier than the group's deadline.
    #[serde(skip)]
    timer_ms: Option<i64>,
    /// The part of [`Processor::state_bytes`] that the group accounts for.
    #[serde(skip)]
    bytes: usize,
}

impl Group {
    /// Returns the input clock at which the next window closes or the group is forgotten.
    fn deadline_ms(&self, plan: &Plan) -> i64 {
        let until_idle = plan.window.as_ref().zip(self.windows.as_ref());
        let until_idle = until_idle
            .and_then(|(plan, windows)| Some(windows.remaining(plan.geometry)? + plan.idle_ms));
        self.seen_ms + until_idle.unwrap_or(plan.definition.key_expiry_ms as i64)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Batch {
    /// The JSON values, separated by commas.
    values: String,
    count: usize,
    /// The input clock at which the batch is published.
    due_ms: i64,
    /// The timestamp of the newest value.
    timestamp_ms: i64,
}

/// The part of a processor that is stored in the checkpoint.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    clock_ms: i64,
    steps: ClockSteps,
    groups: BTreeMap<String, Group>,
    /// The incomplete batches by output subject.
    batches: BTreeMap<String, Batch>,
    #[serde(default, skip_serializing_if = "Births::is_empty")]
    births: Births,
}

impl State {
    /// Forgets all groups and returns their number.
    pub(crate) fn clear_groups(&mut self) -> usize {
        std::mem::take(&mut self.groups).len()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Group(String),
    Batch(String),
}

/// A running pipeline without its input and output.
#[derive(Debug)]
pub(crate) struct Processor {
    plan: Arc<Plan>,
    state: State,
    timers: BTreeSet<(i64, Timer)>,
    state_bytes: usize,
}

impl Processor {
    pub(crate) fn new(plan: Arc<Plan>, state: State) -> Self {
        let state_bytes = state.births.bytes();
        let mut processor = Self { plan, state, timers: BTreeSet::new(), state_bytes };
        for (subject, batch) in &processor.state.batches {
            processor.timers.insert((batch.due_ms, Timer::Batch(subject.clone())));
            processor.state_bytes += entry_bytes(subject) + batch.values.len();
        }
        for name in processor.state.groups.keys().cloned().collect::<Vec<_>>() {
            processor.on_group_changed(&name);
        }
        processor
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Returns the estimated memory of the state in bytes.
    pub(crate) fn state_bytes(&self) -> usize {
        self.state_bytes
    }

    /// Returns the input clock at which [`Self::advance`] may have work.
    pub(crate) fn next_deadline_ms(&self) -> Option<i64> {
        self.timers.first().map(|(ms, _)| *ms)
    }

    /// Registers a reading of the wall clock. `expected_ms` is the time that it would show without a
    /// step, which is unknown for the first reading after a start.
    pub(crate) fn observe_clock(&mut self, expected_ms: Option<i64>, now_ms: i64) {
        let expected_ms = expected_ms.unwrap_or_else(|| self.state.clock_ms.max(now_ms));
        self.state.steps.observe(expected_ms, now_ms);
    }

    /// Moves the input clock and all deadlines back, if the wall clock is behind the input clock.
    /// There must be no backlog, because its timestamps would make the deadlines pass.
    pub(crate) fn rewind(&mut self, now_ms: i64) {
        let back_ms = self.state.clock_ms - now_ms;
        if back_ms <= 0 {
            return;
        }
        let mut state = State { clock_ms: now_ms, ..std::mem::take(&mut self.state) };
        for group in state.groups.values_mut() {
            (group.seen_ms, group.timer_ms, group.bytes) = (group.seen_ms - back_ms, None, 0);
            group.last.iter_mut().for_each(|(_, passed_ms)| *passed_ms -= back_ms);
        }
        state.batches.values_mut().for_each(|batch| batch.due_ms -= back_ms);
        *self = Self::new(self.plan.clone(), state);
    }

    /// Moves the input clock forward, and closes the windows and batches that are due. Returns
    /// `false` if the output is full; the call must then be repeated after a commit.
    pub(crate) fn advance(&mut self, clock_ms: i64, output: &mut Output) -> bool {
        while !output.is_full() {
            let is_due = self.next_deadline_ms().is_some_and(|ms| ms <= clock_ms);
            let Some((ms, timer)) = is_due.then(|| self.timers.pop_first()).flatten() else {
                self.state.clock_ms = self.state.clock_ms.max(clock_ms);
                return true;
            };
            self.state.clock_ms = self.state.clock_ms.max(ms);
            match timer {
                Timer::Group(name) => self.on_group_timer(&name, ms, output),
                Timer::Batch(subject) => self.flush_batch(&subject, output),
            }
        }
        false
    }

    /// Processes a record, after [`Self::advance`] to its timestamp. `now_ms` is the wall clock.
    pub(crate) fn push(&mut self, input: InputRecord, now_ms: i64, output: &mut Output) -> Outcome {
        self.process(&input, now_ms, output).unwrap_or_else(|reason| {
            output.bytes += input.record.size();
            output.rejected.push(input.reject(reason));
            Outcome::Rejected
        })
    }

    /// An error leaves the windows, the batches and the output unchanged.
    fn process(
        &mut self,
        input: &InputRecord,
        now_ms: i64,
        output: &mut Output,
    ) -> Result<Outcome, String> {
        let plan = self.plan.clone();
        if plan.decodes_sparkplug() && model::system_subjects::is_birth(input.subject.as_bytes()) {
            self.remember_birth(input)?;
        }
        let scope = Scope::with_births(input, &plan.variables, &self.state.births)?;
        if let Some(filter) = &plan.filter
            && !filter.condition(&scope)?
        {
            return Ok(Outcome::Filtered);
        }
        let subject = String::from_utf8_lossy(input.subject.as_bytes());
        let computed = plan.group_by.as_ref().map(|group_by| group_by.text(&scope)).transpose()?;
        let group = computed.as_deref().unwrap_or(&subject);
        if let Some(window) = &plan.window {
            let time = event_time(window, &scope, input, self.state.steps.latest_event_ms(now_ms))?;
            return self.aggregate(window, &scope, input, group, time, output);
        }
        let to = self.output_subject(&subject, group)?;
        let mut record = if plan.select.is_empty() {
            let mut record = input.record.clone();
            if let Some(properties) = &mut record.properties {
                // The publisher has already got its reply, for example from JetStream.
                properties.reply_to = None;
            }
            if plan.definition.batch.is_some() {
                parse_payload(input)?;
            }
            record
        } else {
            let mut fields = Map::new();
            for (name, expression) in &plan.select {
                fields.insert(name.clone(), expression.json(&scope)?);
            }
            let record = json_record(Json::Object(fields).to_string(), input.record.timestamp_ms);
            Record { headers: input.record.headers.clone(), ..record }
        };
        record.key.clone_from(&input.record.key);
        if let Some(on_change) = &plan.on_change
            && !self.has_changed(group, stored_value(&on_change.json(&scope)?)?)?
        {
            return Ok(Outcome::Filtered);
        }
        self.emit(to, record, output);
        Ok(Outcome::Used)
    }

    /// Replaces the last birth of an edge node or a device. The old one is forgotten even if the new one
    /// is rejected, because its aliases can have another meaning now.
    fn remember_birth(&mut self, input: &InputRecord) -> Result<(), String> {
        self.state_bytes -= self.state.births.remove(&input.subject);
        let room = self.plan.definition.max_state_bytes.saturating_sub(self.state_bytes);
        let added = self.state.births.insert(&input.subject, payload(input)?, room)?;
        self.state_bytes += added.ok_or_else(state_is_full)?;
        Ok(())
    }

    fn output_subject(&self, subject: &str, group: &str) -> Result<Subject, String> {
        let definition = &self.plan.definition;
        let to = definition.to.render(subject, group)?;
        if definition.input.filter.matches(&to) {
            return Err(format!("the output subject {to} matches the pipeline's own input"));
        }
        Ok(to)
    }

    /// Returns a group, and creates it if the limits allow that. New groups can use only three
    /// quarters of the state, so that the existing ones keep working.
    fn group(&mut self, name: &str) -> Result<&mut Group, String> {
        let definition = &self.plan.definition;
        if !self.state.groups.contains_key(name) {
            if name.len() > GROUP_BYTES_MAX || name.contains(char::is_control) {
                return Err(format!(
                    "a group must have at most {GROUP_BYTES_MAX} bytes and no control characters"
                ));
            }
            if self.state.groups.len() >= definition.max_keys {
                return Err(format!("limit of {} groups reached (max_keys)", definition.max_keys));
            }
            if self.state_bytes >= definition.max_state_bytes / 4 * 3 {
                return Err(state_is_full());
            }
            self.state.groups.insert(name.to_owned(), Group::default());
        }
        self.state.groups.get_mut(name).ok_or_else(state_is_full)
    }

    fn is_state_full(&self) -> bool {
        self.state_bytes >= self.plan.definition.max_state_bytes
    }

    fn has_changed(&mut self, name: &str, value: String) -> Result<bool, String> {
        let (clock_ms, is_full) = (self.state.clock_ms, self.is_state_full());
        let repeat_after_ms = self.plan.definition.repeat_after_ms.map_or(i64::MAX, |ms| ms as i64);
        let group = self.group(name)?;
        let has_changed = match &group.last {
            Some((last, _)) if is_full && value.len() > last.len() => return Err(state_is_full()),
            Some((last, passed_ms)) => *last != value || clock_ms - passed_ms >= repeat_after_ms,
            None => true,
        };
        group.seen_ms = clock_ms;
        if has_changed {
            group.last = Some((value, clock_ms));
        }
        self.on_group_changed(name);
        Ok(has_changed)
    }

    fn aggregate(
        &mut self,
        plan: &WindowPlan,
        scope: &Scope,
        input: &InputRecord,
        name: &str,
        time: i64,
        output: &mut Output,
    ) -> Result<Outcome, String> {
        let mut values = Vec::with_capacity(plan.fields.len());
        for ((_, argument), function) in plan.fields.iter().zip(&plan.functions) {
            values.push(match argument {
                None => Accumulator::number(1.0),
                Some(argument) if *function == Function::Last => {
                    Accumulator::Last(time, stored_value(&argument.json(scope)?)?)
                }
                Some(argument) => Accumulator::number(argument.number(scope)?),
            });
        }
        if self.is_state_full() {
            return Err(state_is_full());
        }
        if !self.state.groups.contains_key(name) {
            self.output_subject("", name)?;
        }
        let State { clock_ms, steps, .. } = self.state;
        let group = self.group(name)?;
        let windows = group.windows.get_or_insert_default();
        let (is_late, mut closed) = (windows.is_late(plan.geometry, time), Vec::new());
        let remedy = GroupClock::observe(&mut group.clock, steps, input, is_late);
        let time = if remedy == Some(StepRemedy::UseCurrentWindow) {
            windows.current_time()
        } else {
            time
        };
        if remedy == Some(StepRemedy::Restart) {
            let mut old = std::mem::take(windows);
            closed.extend(std::iter::from_fn(|| old.close_next(plan.geometry, &plan.functions)));
        } else if is_late && remedy.is_none() {
            self.on_group_changed(name);
            let reason = || format!("the record is late: the window of time {time} is closed");
            return if plan.drop_late { Ok(Outcome::Dropped) } else { Err(reason()) };
        }
        closed.extend(windows.add(plan.geometry, &plan.functions, time, values));
        group.seen_ms = clock_ms;
        self.on_group_changed(name);
        for window in closed {
            self.emit_window(plan, name, window, output);
        }
        Ok(Outcome::Used)
    }

    /// Updates the size and the timer of a group. A timer is not postponed here, because that would
    /// be work for every record.
    fn on_group_changed(&mut self, name: &str) {
        let Some(group) = self.state.groups.get_mut(name) else { return };
        let bytes = entry_bytes(name)
            + group.last.as_ref().map_or(0, |(value, _)| value.len())
            + group.windows.as_ref().map_or(0, Windows::memory)
            + group.clock.as_deref().map_or(0, GroupClock::memory);
        self.state_bytes = self.state_bytes + bytes - std::mem::replace(&mut group.bytes, bytes);
        let deadline_ms = group.deadline_ms(&self.plan);
        if group.timer_ms.is_none_or(|timer_ms| deadline_ms < timer_ms) {
            if let Some(timer_ms) = group.timer_ms.replace(deadline_ms) {
                self.timers.remove(&(timer_ms, Timer::Group(name.to_owned())));
            }
            self.timers.insert((deadline_ms, Timer::Group(name.to_owned())));
        }
    }

    fn on_group_timer(&mut self, name: &str, timer_ms: i64, output: &mut Output) {
        let plan = self.plan.clone();
        let Some(group) = self.state.groups.get_mut(name) else { return };
        group.timer_ms = None;
        if group.deadline_ms(&plan) <= timer_ms {
            let open = plan.window.as_ref().zip(group.windows.as_mut());
            let closed = open.and_then(|(plan, windows)| {
                Some((plan, windows.close_next(plan.geometry, &plan.functions)?))
            });
            match closed {
                Some((plan, window)) => self.emit_window(plan, name, window, output),
                None => {
                    self.state_bytes -= self.state.groups.remove(name).map_or(0, |one| one.bytes)
                }
            }
        }
        self.on_group_changed(name);
    }

    fn emit_window(
        &mut self,
        plan: &WindowPlan,
        group: &str,
        window: ClosedWindow,
        output: &mut Output,
    ) {
        // The subject was valid when the group was created, and a new template discards all groups.
        let Ok(to) = self.plan.definition.to.render("", group) else { return };
        let names = WINDOW_FIELDS.into_iter().chain(plan.fields.iter().map(|(name, _)| &name[..]));
        let values = [Json::from(group), Json::from(window.start), Json::from(window.end)];
        let fields = names.map(str::to_owned).zip(values.into_iter().chain(window.values));
        let record = json_record(Json::Object(fields.collect()).to_string(), window.end);
        self.emit(to, Record { key: Some(Bytes::from(group.to_owned())), ..record }, output);
    }

    /// Adds a record to the output, or its JSON payload to the batch of its subject.
    fn emit(&mut self, to: Subject, record: Record, output: &mut Output) {
        let Some(limits) = self.plan.definition.batch else {
            return output.push(to, record, self.plan.definition.retain);
        };
        let subject = to.to_string();
        let due_ms = self.state.clock_ms + limits.timeout_ms as i64;
        let batch = self.state.batches.entry(subject.clone()).or_insert_with(|| {
            self.timers.insert((due_ms, Timer::Batch(subject.clone())));
            self.state_bytes += entry_bytes(&subject);
            Batch { values: String::new(), count: 0, due_ms, timestamp_ms: 0 }
        });
        let before = batch.values.len();
        if batch.count > 0 {
            batch.values.push(',');
        }
        batch.values.push_str(&String::from_utf8_lossy(&record.payload()));
        batch.count += 1;
        batch.timestamp_ms = batch.timestamp_ms.max(record.timestamp_ms);
        self.state_bytes += batch.values.len() - before;
        // A batch can always be published early, so batches never take the room of groups.
        if batch.count >= limits.size
            || batch.values.len() >= BATCH_BYTES_MAX
            || self.state_bytes >= self.plan.definition.max_state_bytes / 8 * 5
        {
            self.flush_batch(&subject, output);
        }
    }

    fn flush_batch(&mut self, subject: &str, output: &mut Output) {
        let Some(batch) = self.state.batches.remove(subject) else { return };
        self.timers.remove(&(batch.due_ms, Timer::Batch(subject.to_owned())));
        self.state_bytes -= entry_bytes(subject) + batch.values.len();
        if let Ok(to) = Subject::from_canonical(Bytes::from(subject.to_owned())) {
            let record = json_record(format!("[{}]", batch.values), batch.timestamp_ms);
            output.push(to, record, self.plan.definition.retain);
        }
    }
}

/// Returns the estimated memory of a group or batch with this name, which its timer also holds.
fn entry_bytes(name: &str) -> usize {
    ENTRY_BYTES + 2 * name.len()
}

fn state_is_full() -> String {
    "the state of the pipeline has reached its limit (max_state_bytes)".to_owned()
}

fn stored_value(value: &Json) -> Result<String, String> {
    let text = value.to_string();
    if text.len() > STORED_VALUE_BYTES_MAX {
        return Err(format!("a stored value can have at most {STORED_VALUE_BYTES_MAX} bytes"));
    }
    Ok(text)
}

fn event_time(
    plan: &WindowPlan,
    scope: &Scope,
    input: &InputRecord,
    latest_ms: i64,
) -> Result<i64, String> {
    let time = match &plan.time {
        Some(time) => time.number(scope)? as i64,
        None => input.record.timestamp_ms,
    };
    if !(0..=latest_ms).contains(&time) {
        return Err(format!(
            "the event time {time} is negative or more than a minute ahead of the server's clock; \
             expected milliseconds since the Unix epoch"
        ));
    }
    Ok(time)
}

fn json_record(text: String, timestamp_ms: i64) -> Record {
    let mut record = Record { value: Some(text.into()), timestamp_ms, ..Record::default() };
    record.properties_mut().content_type = Some(Bytes::from_static(b"application/json"));
    record
}
