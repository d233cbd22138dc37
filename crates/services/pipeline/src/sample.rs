//! Runs a pipeline on sample records.

use std::sync::Arc;

use admin_api::{PipelineOutput, PipelineTestResult};
use model::record::Record;
use service::task::InputRecord;

use crate::Plan;
use crate::processor::{Outcome, Output, Processor};
use crate::state::InputClock;

/// Processes records with an empty state, and then closes all windows and batches. `now_ms` is the
/// wall clock.
///
/// # Errors
///
/// Returns a message if the output is larger than one commit.
pub fn run_samples(
    plan: &Arc<Plan>,
    samples: Vec<InputRecord>,
    now_ms: i64,
) -> Result<PipelineTestResult, &'static str> {
    const TOO_LARGE: &str = "the output exceeds 2000 records or 1 MiB; use fewer samples";
    let mut processor = Processor::new(plan.clone(), InputClock::default(), None);
    let mut output = Output::default();
    let mut result = PipelineTestResult { samples: samples.len() as u64, ..Default::default() };

    for sample in samples {
        if !plan.definition.input.filter.matches(&sample.subject) {
            result.filtered += 1;
            continue;
        }
        // `advance` closes the windows and batches up to a time, or returns `false` if the output
        // is full.
        if !processor.advance(sample.record.timestamp_ms.min(now_ms), &mut output) {
            return Err(TOO_LARGE);
        }
        match processor.push(sample, now_ms, &mut output) {
            Outcome::Filtered => result.filtered += 1,
            Outcome::Dropped => result.dropped += 1,
            Outcome::Used | Outcome::Rejected => {}
        }
    }

    if !processor.advance(i64::MAX, &mut output) {
        return Err(TOO_LARGE);
    }

    let view = |subject: String, record: &Record, error| {
        let payload = String::from_utf8_lossy(&record.payload()).into_owned();
        PipelineOutput { subject, payload, error }
    };
    let records = output.records.iter().map(|(to, record)| view(to.to_string(), record, None));
    let dead_letter = plan.definition.dead_letter.to_string();
    let rejected = output.rejected.into_iter();
    let rejected =
        rejected.map(|letter| view(dead_letter.clone(), &letter.record, Some(letter.reason)));
    result.records = records.chain(rejected).collect();
    Ok(result)
}
