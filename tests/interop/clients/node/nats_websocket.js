// NATS's own client over WebSocket, as it runs in a browser: a request and its reply.
//
// nats_websocket.js URL SUBJECT; @nats-io/nats-core and ws are found through NODE_PATH.
globalThis.WebSocket = require('ws');
const { wsconnect } = require('@nats-io/nats-core');

const [url, subject] = process.argv.slice(2);

async function main() {
  const client = await wsconnect({ servers: url, reconnect: false });
  client.subscribe(subject, { callback: (_error, message) => message.respond(`re: ${message.string()}`) });
  const answer = await client.request(subject, 'x'.repeat(200000), { timeout: 20000 });
  console.log(answer.string().length);
  await client.close();
}

main();
