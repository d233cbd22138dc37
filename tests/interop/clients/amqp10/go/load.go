package main

import (
	"fmt"
	"log"
	"os"
	"time"

	"github.com/Azure/go-amqp"
	rmq "github.com/rabbitmq/rabbitmq-amqp-go-client/pkg/rabbitmqamqp"
)

// The number of messages that await their outcome, and the credit of the consumer.
const window = 1000

// Sends messages of 1 KiB to a consumer on a second connection, which accepts each of them.
func load(connection *rmq.AmqpConnection, kind string, count int) {
	var queue rmq.IQueueSpecification = &rmq.ClassicQueueSpecification{Name: "bench"}
	if kind == "quorum" {
		queue = &rmq.QuorumQueueSpecification{Name: "bench"}
	}
	must(connection.Management().DeclareQueue(ctx, queue))
	consumer := must(connection.NewConsumer(ctx, "bench", &rmq.ConsumerOptions{InitialCredits: window}))

	// RabbitMQ's publisher waits for each outcome, so this side uses the library below it.
	publishing := must(amqp.Dial(ctx, os.Args[1], nil))
	sender := must(must(publishing.NewSession(ctx, nil)).NewSender(ctx, "/queues/bench", nil))
	message := amqp.NewMessage(make([]byte, 1024))
	message.Header = &amqp.MessageHeader{Durable: kind != "transient", Priority: 4}

	began, receipts, consumed := time.Now(), make(chan amqp.SendReceipt, window), make(chan struct{})
	go func() {
		for range count {
			receipts <- must(sender.SendWithReceipt(ctx, message, nil))
		}
		close(receipts)
	}()
	go func() {
		for range count {
			check(must(consumer.Receive(ctx)).Accept(ctx))
		}
		close(consumed)
	}()
	for receipt := range receipts {
		outcome := must(receipt.Wait(ctx))
		if _, isAccepted := outcome.(*amqp.StateAccepted); !isAccepted {
			log.Fatal("the server did not accept a message: ", outcome)
		}
	}
	<-consumed
	fmt.Println(float64(count) / time.Since(began).Seconds())
	check(consumer.Close(ctx))
	check(publishing.Close())
}
