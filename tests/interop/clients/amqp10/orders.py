"""Prints what happens to three orders with RabbitMQ's AMQP 1.0 client. The arguments are a URL and a name."""

import sys

import rabbitmq_amqp_python_client as rmq
from rabbitmq_amqp_python_client.qpid.proton.utils import SendException

url, name = sys.argv[1:]


class Handler(rmq.AMQPMessagingHandler):
    received = 0

    def on_amqp_message(self, event):
        print("received", bytes(event.message.body).decode())
        self.received += 1
        if self.received == 2:
            self.delivery_context.requeue(event)
        else:
            self.delivery_context.accept(event)
        if self.received == 3:
            consumer.stop()


def publish(body):
    try:
        outcome = publisher.publish(rmq.Message(body=body.encode())).remote_state
    except SendException as error:
        outcome = error.state
    print({rmq.OutcomeState.ACCEPTED: "accepted", rmq.OutcomeState.RELEASED: "released"}[outcome], body)


def connect():
    connection = rmq.Environment(uri=url).connection()
    connection.dial()
    return connection


connection = connect()
management = connection.management()
management.declare_exchange(rmq.ExchangeSpecification(name=name, exchange_type=rmq.ExchangeType.topic))
management.declare_queue(rmq.QuorumQueueSpecification(name=name))
binding = management.bind(rmq.ExchangeToQueueBindingSpecification(name, name, "order.*"))
publisher = connection.publisher(rmq.AddressHelper.exchange_address(name, "order.new"))
publish("book")
publish("lamp")
management.unbind(binding)
publish("vase")
print("queued", int(management.queue_info(name).message_count))

# Stopping a consumer also stops the event loop of its connection.
consumer = connect().consumer(rmq.AddressHelper.queue_address(name), message_handler=Handler())
consumer.run()
management.delete_queue(name)
management.delete_exchange(name)
connection.close()
