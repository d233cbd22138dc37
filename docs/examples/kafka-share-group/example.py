from confluent_kafka import AcknowledgeType, ShareConsumer

settings = {"bootstrap.servers": "127.0.0.1:9092", "group.id": "packing", "share.acknowledgement.mode": "explicit"}
with ShareConsumer(settings) as consumer:
    consumer.subscribe(["orders"])
    while True:
        for message in consumer.poll(1):
            try:
                print(message.value(), message.delivery_count())
                consumer.acknowledge(message, AcknowledgeType.ACCEPT)
            except OSError:
                consumer.acknowledge(message, AcknowledgeType.RELEASE)
        consumer.commit_sync()
