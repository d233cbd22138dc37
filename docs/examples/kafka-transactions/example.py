from confluent_kafka import Producer

producer = Producer({"bootstrap.servers": "127.0.0.1:9092", "transactional.id": "checkout"})
producer.init_transactions()
for order, end in [("one shirt", producer.commit_transaction), ("two hats", producer.abort_transaction)]:
    producer.begin_transaction()
    producer.produce("orders", order)
    producer.produce("payments", order)
    producer.flush()
    end()
