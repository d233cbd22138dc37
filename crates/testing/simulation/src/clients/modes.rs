//! An operator who switches streams between the bucket and replication while they are written.

use bytes::Buf;

use super::Client;
use super::kafka::{self, ONE, call, string};

const INCREMENTAL_ALTER_CONFIGS: [i16; 2] = [44, 0];
const TOPIC_RESOURCE: u8 = 2;
const SET: u8 = 0;

/// Makes most topics bucket streams, and keeps choosing others. A topic need not exist yet.
pub(super) async fn switch(client: Client, topics: &[&'static str]) {
    let world = &client.world;
    let mut modes = vec![false; topics.len()];
    let mut socket = client.connect("kafka", None).await;
    loop {
        let wanted: Vec<_> = topics.iter().map(|_| world.below(4) > 0).collect();
        let mut request = (topics.len() as u32).to_be_bytes().to_vec();
        for (topic, is_on) in topics.iter().zip(&wanted) {
            let setting = [string("diskless.enable"), vec![SET], string(&is_on.to_string())];
            request.extend([&[TOPIC_RESOURCE][..], &string(topic), &ONE].concat());
            request.extend(setting.concat());
        }

        let Some(answer) = call(&mut socket, INCREMENTAL_ALTER_CONFIGS, &[&request, &[0]]).await
        else {
            socket = client.connect("kafka", None).await;
            continue;
        };
        // The throttle time and the number of results precede the results.
        let mut results = answer.slice(8..);
        for (mode, is_on) in modes.iter_mut().zip(wanted) {
            let code = results.get_i16();
            let message = kafka::take_string(&mut results);
            results.advance(1);
            let topic = kafka::take_string(&mut results);
            tracing::info!("the mode {is_on} of {topic} has the result {code} {message}");
            if code == 0 && std::mem::replace(mode, is_on) != is_on {
                world.count("streams whose mode has changed");
            }
        }
        client.think(1_500).await;
    }
}
