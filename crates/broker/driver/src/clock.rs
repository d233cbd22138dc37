//! The clocks that sessions and the broker see.

use std::sync::OnceLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use broker_api::{Now, Request, WriteRequest};
use model::record::Record;

/// Returns the Unix time in milliseconds, or `None` to use the system clock.
type WallClock = Box<dyn Fn() -> Option<i64> + Send + Sync>;

static WALL_CLOCK: OnceLock<WallClock> = OnceLock::new();
static EXPIRY_MARGIN: OnceLock<Box<dyn Fn() -> i64 + Send + Sync>> = OnceLock::new();

/// Replaces the system clock for the whole process, so that an implausible system time expires
/// nothing (ADR 41). Only the first call has an effect.
pub fn set_wall_clock(clock: impl Fn() -> Option<i64> + Send + Sync + 'static) {
    WALL_CLOCK.get_or_init(|| Box::new(clock));
}

/// Sets the source of [`expiry_margin_ms`] for the whole process. Only the first call has an effect.
pub fn set_expiry_margin(margin_ms: impl Fn() -> i64 + Send + Sync + 'static) {
    EXPIRY_MARGIN.get_or_init(|| Box::new(margin_ms));
}

/// Returns the milliseconds to add to a new expiry time, because the wall clock can be behind by that
/// much. It is 0 unless the clocks of a cluster disagree without a majority (ADR 65).
pub fn expiry_margin_ms() -> i64 {
    EXPIRY_MARGIN.get().map_or(0, |margin_ms| margin_ms())
}

/// Adds a margin to the expiry times of the messages in a request.
#[cold]
pub(crate) fn extend_expiry(request: &mut Request, margin_ms: i64) {
    let extend = |record: &mut Record| {
        if let Some(at_ms) =
            record.properties.as_ref().and_then(|properties| properties.expires_at_ms)
        {
            record.properties_mut().expires_at_ms = Some(at_ms.saturating_add(margin_ms));
        }
    };
    if let Request::Publish(publish) = request {
        extend(&mut publish.record);
    } else if let Request::Write(WriteRequest::PublishAtomic(atomic)) = request {
        atomic.publishes.iter_mut().for_each(|publish| extend(&mut publish.record));
    } else if let Request::Write(WriteRequest::Records(write)) = request {
        write.records.iter_mut().for_each(|new| extend(&mut new.record));
    }
}

/// Reads the monotonic clock and the wall clock.
pub fn read_clocks() -> Now {
    let unix_ms = WALL_CLOCK.get().and_then(|clock| clock()).unwrap_or_else(|| {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(unix.as_millis()).unwrap_or(i64::MAX)
    });
    Now { instant: Instant::now(), unix_ms }
}
