// MQTT.js over WebSocket: publishes messages of several sizes with each QoS and prints the deliveries.
//
// mqtt_websocket.js URL TOPIC [CA]; MQTT.js and ws are found through NODE_PATH.
const fs = require('fs');
const mqtt = require('mqtt');

const [url, topic, ca] = process.argv.slice(2);
const SIZES = [0, 10, 3000, 70000, 900000];

async function main() {
  const options = { protocolVersion: 5, connectTimeout: 20000, ca: ca && fs.readFileSync(ca) };
  const client = await mqtt.connectAsync(url, options);
  const expected = SIZES.length * 3;
  const got = [];
  const all = new Promise((resolve) => {
    client.on('message', (_topic, payload, packet) => {
      got.push(`${packet.qos} ${payload.length}`);
      if (got.length === expected) resolve();
    });
  });
  await client.subscribeAsync(topic, { qos: 2 });
  for (const qos of [0, 1, 2]) {
    for (const size of SIZES) await client.publishAsync(topic, Buffer.alloc(size, 'x'), { qos });
  }
  await all;
  await client.endAsync();
  console.log(got.sort().join('\n'));
}

main();
