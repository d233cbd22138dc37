//! `/profile`: a sampling CPU profiler.
//!
//! The kernel interrupts the running thread 99 times per second of CPU time, and its stack is
//! unwound along frame pointers. Unwinding takes no lock and reads an address only after the kernel
//! has confirmed that it is readable. Builds without frame pointers show only the innermost calls.

use std::cmp::Reverse;
use std::time::Duration;

use admin_api::{PROFILE_SECONDS, PROFILE_SECONDS_MAX, Profile, ProfileQuery, Stack};
use pprof::{ProfilerGuard, Report};
use tokio::time::{sleep, timeout};

use super::prelude::*;
use crate::api::ndjson;
use crate::blocking::spawn_blocking;

/// Samples per second of CPU time. The value avoids lockstep with periodic work.
const RATE: i32 = 99;

define_routes!(profile);

/// Samples CPU usage and returns the profile as one line of JSON. Empty lines are heartbeats.
#[route(get, "/profile", AnsweredBy::Meta, body = Profile, content_type = "application/x-ndjson")]
async fn profile(
    cx: ApiContext,
    PlainQuery(request): PlainQuery<ProfileQuery>,
) -> ApiResult<Response> {
    cx.require_describe("profile")?;
    let seconds =
        up_to("seconds", request.seconds.unwrap_or(PROFILE_SECONDS), PROFILE_SECONDS_MAX)?;
    cx.audit_server("profile the server".to_owned())?;

    let profiler = ProfilerGuard::new(RATE).map_err(|error| {
        let text = format!("failed to start the profiler: {error}");
        HttpError::conflict(text).hint("only one profile can run at a time")
    })?;
    let profile = tokio::spawn(async move {
        sleep(Duration::from_secs(seconds.into())).await;
        // Building the report reads symbol names from the executable.
        let report = spawn_blocking(move || profiler.report().build());
        report.await.ok()?.ok().as_ref().map(stacks)
    });

    // The response has heartbeats until the task ends, and then the profile unless it has failed.
    let answer = futures_util::stream::unfold(Some(profile), |unfinished| async {
        let mut task = unfinished?;
        let Ok(finished) = timeout(ndjson::HEARTBEAT_INTERVAL, &mut task).await else {
            return Some((ndjson::HEARTBEAT, Some(task)));
        };
        let profile = finished.ok().flatten()?;
        Some((ndjson::line(&profile)?, None))
    });
    Ok(ndjson::response(answer))
}

fn stacks(report: &Report) -> Profile {
    let stack = |(frames, samples): (&pprof::Frames, &isize)| {
        let functions = frames.frames.iter().flatten().map(ToString::to_string).rev();
        let calls = std::iter::once(frames.thread_name_or_id()).chain(functions).collect();
        Stack { samples: u64::try_from(*samples).unwrap_or_default(), calls }
    };
    let mut stacks: Vec<_> = report.data.iter().map(stack).collect();
    stacks.sort_by_key(|stack| Reverse(stack.samples));
    Profile { stacks }
}
