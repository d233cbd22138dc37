from proton import Message
from proton.utils import BlockingConnection

connection = BlockingConnection("amqp://127.0.0.1:5672")
connection.create_sender("jobs").send(Message("resize cat.png", durable=True))

receiver = connection.create_receiver("jobs")
print(receiver.receive().body)
receiver.accept()
connection.close()
