// Sends requests through a queue with rhea, a client of AMQP 1.0, and answers them through a temporary queue.
//
// Usage: node amqp10.js URL QUEUE. Prints the number of replies, which must arrive in order.
'use strict';

const assert = require('assert');
const { once } = require('events');
const rhea = require('rhea');

// This number exceeds the credit of each link and the window of the session.
const COUNT = 5000;

async function main() {
  const { hostname: host, port, username, password } = new URL(process.argv[2]);
  const address = `/queues/${process.argv[3]}`;
  const connection = rhea.connect({ host, port, username, password, reconnect: false, session_buffer_size: 3 * COUNT });
  const replies = connection.open_receiver({ source: { dynamic: true, capabilities: ['temporary-queue'] } });
  await once(replies, 'receiver_open');

  const relay = connection.open_sender({ target: {} });
  connection.open_receiver(address).on('message', ({ message }) => {
    relay.send({ to: message.reply_to, correlation_id: message.message_id, body: message.body.number * 2 });
  });

  let sent = 0;
  connection.open_sender(address).on('sendable', ({ sender }) => {
    for (; sent < COUNT && sender.sendable(); sent += 1) {
      sender.send({ message_id: sent, reply_to: replies.source.address, body: { number: sent } });
    }
  });

  let received = 0;
  replies.on('message', ({ message }) => {
    assert.deepStrictEqual([message.correlation_id, message.body], [received, received * 2]);
    received += 1;
    if (received === COUNT) connection.close();
  });
  await once(connection, 'connection_close');
  console.log(`${received} replies`);
}

main();
