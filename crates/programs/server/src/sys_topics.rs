//! Publishes server statistics on the `$SYS` topics, with Mosquitto's names.
//!
//! The messages are not stored. The latest value of each topic is kept in memory for new
//! subscriptions. Without subscribers, each message costs one route lookup.

use std::sync::Arc;
use std::time::Duration;

use broker_api::{Message, PeerInfo, Publish, Request};
use bytes::Bytes;
use driver::read_clocks;
use model::record::{Address, Exchange, Record};
use security::{Identity, TenantName};

use admin_http::{ServerStatus, Services, sys_topic_values};
use config::spelling;
use node::os::VERSION;
use node::registry::protocols;

/// The counters that have load averages: the topic below `$SYS/broker`, and the name below
/// `$SYS/broker/load`.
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

/// The periods of the load averages in minutes.
const MINUTES: [u8; 3] = [1, 5, 15];

/// Exponential moving averages of a counter's increase per minute, one for each of [`MINUTES`].
#[derive(Debug, Default)]
struct LoadAverage {
    last: u64,
    means: [f64; MINUTES.len()],
}

impl LoadAverage {
    /// Updates the averages with the counter's value, `since` after the previous update.
    #[expect(clippy::cast_precision_loss, reason = "averages do not need more precision")]
    fn update(&mut self, count: u64, since: Duration) {
        let minutes = since.as_secs_f64() / 60.0;
        let now = count.saturating_sub(self.last) as f64 / minutes;
        self.last = count;
        for (mean, over) in self.means.iter_mut().zip(MINUTES) {
            *mean = now + (*mean - now) * (-minutes / f64::from(over)).exp();
        }
    }
}

/// Returns the identity that publishes the topics. No client can authenticate as it.
fn server_identity(tenant: &TenantName) -> Identity {
    let grant = "allow publish subject $SYS/**".parse().expect("a valid grant");
    Identity { grants: vec![grant].into(), tenant: tenant.clone(), ..Identity::anonymous() }
}

/// Publishes the topics at an interval until the process exits.
pub(crate) async fn publish(status: Arc<ServerStatus>, every: Duration) {
    let Some(services) = status.services() else { return };
    let node = services.config.node();
    let tenant = node.tenant_of_protocol(protocols::OF_SYS_TOPICS).unwrap_or(&TenantName::DEFAULT);
    // A data shard lacks a new tenant until shard 0 has sent it.
    while services.tenants.broker(tenant).is_none() {
        tokio::time::sleep(every).await;
    }
    let Some(client) = services.local_clients.connect(PeerInfo::default(), server_identity(tenant))
    else {
        return;
    };

    let mut ticks = tokio::time::interval(every);
    let mut averages: [LoadAverage; LOADS.len()] = Default::default();
    let mut peak_clients = 0;
    loop {
        ticks.tick().await;
        let numbers = sys_topic_values(&status, services).await;
        peak_clients = peak_clients.max(find(&numbers, "clients/connected").unwrap_or(0));
        let mut extra = loads(&numbers, &mut averages, every);
        extra.push(("$SYS/broker/clients/maximum".to_owned(), peak_clients.to_string()));

        for (topic, value) in topics(services, numbers).into_iter().chain(extra) {
            services.tenants.count_own_message();
            publish_value(&client, &topic, value).await;
        }
    }
}

/// Returns the value of the topic with this name below `$SYS/broker`.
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
        let load_topic =
            |(mean, over)| (format!("$SYS/broker/load/{name}/{over}min"), format!("{mean:.2}"));
        loads.extend(average.means.iter().zip(MINUTES).map(load_topic));
    }
    loads
}

fn topics(services: &Services, numbers: Vec<(&'static str, u64)>) -> Vec<(String, String)> {
    let version = format!("robustmq version {VERSION}");
    let uptime = format!("{} seconds", services.monitor.uptime().as_secs());
    let own = [("$SYS/broker/version", version), ("$SYS/broker/uptime", uptime)];
    let numbers = numbers.into_iter().map(|(topic, value)| (topic.to_owned(), value.to_string()));
    own.into_iter().map(|(topic, value)| (topic.to_owned(), value)).chain(numbers).collect()
}

async fn publish_value(client: &driver::LocalClient, topic: &str, value: String) {
    let Ok(subject) = spelling::subject(topic) else { return };
    let timestamp_ms = read_clocks().unix_ms;
    let record = Record { value: Some(Bytes::from(value)), timestamp_ms, ..Record::default() };
    let to = Address::Subject(Exchange::named(protocols::SYS_EXCHANGE), subject);
    let present = Message::new(to.clone(), record.clone(), None);
    client.with_handle(|handle, conn| handle.set_volatile_retained(conn, present));
    let publish = Publish::new(to, record);
    // A rejected publish is ignored, because the next interval replaces it.
    let _ = client.request(Request::Publish(publish)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shorter_load_average_converges_faster() {
        let mut average = LoadAverage::default();
        let every = Duration::from_secs(10);
        for tick in 1..=6 {
            average.update(tick * 100, every);
        }
        let [one, five, fifteen] = average.means;
        assert!((379.0..380.0).contains(&one), "1 - 1/e of 600 after a minute: {one}");
        assert!(one > five && five > fifteen && fifteen > 0.0, "{:?}", average.means);
    }

    #[test]
    fn every_load_topic_has_a_counter() {
        let mut averages = Default::default();
        let numbers: Vec<_> = admin_http::SYS_TOPICS.iter().map(|topic| (*topic, 6)).collect();
        let loads = loads(&numbers, &mut averages, Duration::from_secs(60));
        assert_eq!(loads.len(), LOADS.len() * MINUTES.len());
    }
}
