//! A test mode in which every request, reply, delivery and notice is encoded and decoded on its way
//! between a session and the broker (ADR 45).
//!
//! The mode needs the feature `round-trip`, which only test builds have, and the environment
//! variable `ROBUST_TEST_ROUND_TRIP`. Without the feature, this module compiles to nothing.

use broker_api::{Delivery, Notice, Reply, Request};

/// Passes values through their encoding if the mode is on, and else returns them unchanged.
#[derive(Debug)]
pub(crate) struct RoundTrip {
    #[cfg(feature = "round-trip")]
    enabled: Option<broker_api::RoundTrips>,
}

impl RoundTrip {
    pub(crate) fn new() -> Self {
        Self {
            #[cfg(feature = "round-trip")]
            enabled: std::env::var_os("ROBUST_TEST_ROUND_TRIP").map(|_| Default::default()),
        }
    }

    #[inline]
    pub(crate) fn request(&self, request: Request) -> Request {
        #[cfg(feature = "round-trip")]
        if let Some(round_trips) = &self.enabled {
            return round_trips.request(&request);
        }
        request
    }

    /// Handles the publishes among requests, because those of a run are not passed on singly.
    #[cfg(feature = "round-trip")]
    pub(crate) fn publishes(&self, requests: &mut [(Option<broker_api::RequestId>, Request)]) {
        let Some(round_trips) = &self.enabled else { return };
        for (_, request) in requests.iter_mut().filter(|(_, it)| matches!(it, Request::Publish(_)))
        {
            *request = round_trips.request(request);
        }
    }

    #[inline]
    pub(crate) fn reply(&self, reply: Reply) -> Reply {
        #[cfg(feature = "round-trip")]
        if let Some(round_trips) = &self.enabled {
            return round_trips.reply(&reply);
        }
        reply
    }

    #[inline]
    pub(crate) fn notice(&self, notice: Notice) -> Notice {
        #[cfg(feature = "round-trip")]
        if let Some(round_trips) = &self.enabled {
            return round_trips.notice(&notice);
        }
        notice
    }

    #[inline]
    pub(crate) fn delivery(&mut self, delivery: Delivery) -> Delivery {
        #[cfg(feature = "round-trip")]
        if let Some(round_trips) = &mut self.enabled {
            return round_trips.delivery(delivery);
        }
        delivery
    }

    /// Logs the number of round trips, from which the tests learn that the mode was on.
    pub(crate) fn log_counts() {
        #[cfg(feature = "round-trip")]
        if Self::new().enabled.is_some() {
            tracing::info!("encoded and decoded {:?}", broker_api::RoundTrips::counts());
        }
    }
}
