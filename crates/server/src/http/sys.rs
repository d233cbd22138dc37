//! The `$SYS` topics: the server's numbers as messages, as mosquitto names them.
//!
//! They are live messages, sent every now and then, and new subscriptions begin with the last ones:
//! nothing of them is stored, and while nobody listens each costs a look at the router.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use driver::read_clocks;
use model::record::{Address, Exchange, Record};
use protocol::{Message, PeerInfo, Publish, Request};
use security::Identity;

use super::{ServerStatus, Services, compat};
use crate::protocols;

/// Counters whose pace is told as well: below `$SYS/broker`, and below `$SYS/broker/load`.
const LOADS: [(&str, &str); 8] = [
    ("connections/socket/count", "sockets"),
    ("messages/received", "messages/received"),
    ("messages/sent", "messages/sent"),
    ("publish/messages/received", "publish/received"),
    ("publish/messages/sent", "publish/sent"),
    ("publish/messages/dropped", "publish/dropped"),
    ("bytes/received", "bytes/received"),
    ("bytes/sent", "bytes/sent"),
];

/// Minutes over which it is averaged.
const MINUTES: [u8; 3] = [1, 5, 15];

/// By how much a counter grows in a minute, on average over each of [`MINUTES`].
#[derive(Debug, Default)]
struct LoadAverage {
    last: u64,
    means: [f64; MINUTES.len()],
}

impl LoadAverage {
    /// The counter stands there, so long after the last time.
    #[expect(clippy::cast_precision_loss, reason = "nobody counts so finely")]
    fn update(&mut self, count: u64, since: Duration) {
        let minutes = since.as_secs_f64() / 60.0;
        let now = count.saturating_sub(self.last) as f64 / minutes;
        self.last = count;
        for (mean, over) in self.means.iter_mut().zip(MINUTES) {
            *mean = now + (*mean - now) * (-minutes / f64::from(over)).exp();
        }
    }
}

/// Who publishes them: nobody who could be anybody else.
fn server_identity() -> Identity {
    let grant = "allow publish subject $SYS/**".parse().expect("a valid grant");
    Identity { grants: vec![grant].into(), ..Identity::anonymous() }
}

/// Publishes them for ever.
pub(super) async fn publish(status: Arc<ServerStatus>, every: Duration) {
    let Some(services) = status.services.get() else { return };
    let Some(client) = services.local_clients.connect(PeerInfo::default(), server_identity())
    else {
        return;
    };
    let mut ticks = tokio::time::interval(every);
    let mut averages: [LoadAverage; LOADS.len()] = Default::default();
    let mut peak_clients = 0;
    loop {
        ticks.tick().await;
        let numbers = compat::sys_topics(&status, services);
        peak_clients = peak_clients.max(find(&numbers, "clients/connected").unwrap_or(0));
        let mut extra = loads(&numbers, &mut averages, every);
        extra.push(("$SYS/broker/clients/maximum".to_owned(), peak_clients.to_string()));
        for (topic, value) in topics(&status, services, numbers).into_iter().chain(extra) {
            publish_value(&client, &topic, value).await;
        }
    }
}

/// The number of this name below `$SYS/broker`.
fn find(numbers: &[(&'static str, u64)], name: &str) -> Option<u64> {
    let is_it = |topic: &str| topic.strip_prefix("$SYS/broker/") == Some(name);
    numbers.iter().find(|(topic, _)| is_it(topic)).map(|(_, number)| *number)
}

fn loads(
    numbers: &[(&'static str, u64)],
    averages: &mut [LoadAverage; LOADS.len()],
    every: Duration,
) -> Vec<(String, String)> {
    let mut loads = Vec::new();
    for (average, (counter, name)) in averages.iter_mut().zip(LOADS) {
        let Some(count) = find(numbers, counter) else { continue };
        average.update(count, every);
        let of =
            |(mean, over)| (format!("$SYS/broker/load/{name}/{over}min"), format!("{mean:.2}"));
        loads.extend(average.means.iter().zip(MINUTES).map(of));
    }
    loads
}

fn topics(
    status: &ServerStatus,
    services: &Services,
    numbers: Vec<(&'static str, u64)>,
) -> Vec<(String, String)> {
    let version = format!("robustmq version {}", status.version);
    let uptime = format!("{} seconds", services.monitor.uptime().as_secs());
    let own = [("$SYS/broker/version", version), ("$SYS/broker/uptime", uptime)];
    let numbers = numbers.into_iter().map(|(topic, value)| (topic.to_owned(), value.to_string()));
    own.into_iter().map(|(topic, value)| (topic.to_owned(), value)).chain(numbers).collect()
}

async fn publish_value(client: &driver::LocalClient, topic: &str, value: String) {
    let Ok(subject) = protocols::subject(topic) else { return };
    let timestamp_ms = read_clocks().unix_ms;
    let record = Record { value: Some(Bytes::from(value)), timestamp_ms, ..Record::default() };
    let to = Address::Subject(Exchange::named(protocols::SYS_EXCHANGE), subject);
    let present = Message::new(to.clone(), record.clone(), None);
    client.with_handle(|handle, conn| handle.set_volatile_retained(conn, present));
    let publish = Publish::new(to, record);
    // Where it is refused there is nobody to tell; the next one comes soon.
    let _ = client.request(Request::Publish(publish)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_pace_is_told_after_a_while_and_sooner_by_the_shorter_averages() {
        let (mut average, every) = (LoadAverage::default(), Duration::from_secs(10));
        for tick in 1..=6 {
            average.update(tick * 100, every);
        }
        let [one, five, fifteen] = average.means;
        assert!((379.0..380.0).contains(&one), "1 - 1/e of 600 after a minute: {one}");
        assert!(one > five && five > fifteen && fifteen > 0.0, "{:?}", average.means);
    }

    #[test]
    fn each_load_has_its_counter() {
        let mut averages = Default::default();
        let numbers: Vec<_> = compat::SYS_TOPICS.iter().map(|topic| (*topic, 6)).collect();
        let loads = loads(&numbers, &mut averages, Duration::from_secs(60));
        assert_eq!(loads.len(), LOADS.len() * MINUTES.len());
    }
}
