// MQTT.js with a persistent session: echoes messages until it receives "end".
//
// mqtt_echo.js HOST PORT VERSION NAME, with version 3, 4 or 5: subscribes to NAME/in and publishes to NAME/out.
// Prints the Session Present flag, and a line for each acknowledged publish.
const mqtt = require('mqtt');

const [host, port, version, name] = process.argv.slice(2);
const options = {
  protocolVersion: Number(version),
  protocolId: version === '3' ? 'MQIsdp' : 'MQTT',
  clientId: name,
  clean: false,
  reconnectPeriod: 0,
  properties: version === '5' ? { sessionExpiryInterval: 100 } : undefined,
};

const client = mqtt.connect(`mqtt://${host}:${port}`, options);
client.on('connect', async (answer) => {
  console.log(`session ${answer.sessionPresent}`);
  await client.subscribeAsync(`${name}/in`, { qos: 2 });
  console.log('subscribed');
});
client.on('message', async (_topic, payload, packet) => {
  if (payload.toString() === 'end') {
    await client.endAsync();
    return;
  }
  await client.publishAsync(`${name}/out`, payload, { qos: packet.qos });
  if (packet.qos > 0) console.log('acknowledged');
});
client.on('error', (error) => {
  console.error(error);
  process.exit(1);
});
