// Drives RabbitMQ's AMQP 1.0 client for Go.
//
//	amqp10-go URL NAME                prints what happens to three orders
//	amqp10-go URL load KIND COUNT     prints the rate of transient, persistent or quorum messages
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	rmq "github.com/rabbitmq/rabbitmq-amqp-go-client/pkg/rabbitmqamqp"
)

var ctx = context.Background()

func main() {
	connection := must(rmq.Dial(ctx, os.Args[1], nil))
	if os.Args[2] == "load" {
		load(connection, os.Args[3], must(strconv.Atoi(os.Args[4])))
	} else {
		orders(connection, os.Args[2])
	}
	check(connection.Close(ctx))
}

func orders(connection *rmq.AmqpConnection, name string) {
	management := connection.Management()
	must(management.DeclareExchange(ctx, &rmq.TopicExchangeSpecification{Name: name}))
	must(management.DeclareQueue(ctx, &rmq.QuorumQueueSpecification{Name: name}))
	binding := must(management.Bind(ctx, &rmq.ExchangeToQueueBindingSpecification{
		SourceExchange: name, DestinationQueue: name, BindingKey: "order.*",
	}))
	publisher := must(connection.NewPublisher(ctx, &rmq.ExchangeAddress{Exchange: name, Key: "order.new"}, nil))
	publish := func(body string) {
		outcome := must(publisher.Publish(ctx, rmq.NewMessage([]byte(body)))).Outcome
		_, state, _ := strings.Cut(fmt.Sprintf("%T", outcome), "State")
		fmt.Println(strings.ToLower(state), body)
	}
	publish("book")
	publish("lamp")
	check(management.Unbind(ctx, binding))
	publish("vase")
	fmt.Println("queued", must(management.QueueInfo(ctx, name)).MessageCount())

	consumer := must(connection.NewConsumer(ctx, name, nil))
	for number := range 3 {
		delivery := must(consumer.Receive(ctx))
		fmt.Println("received", string(delivery.Message().GetData()))
		if number == 1 {
			check(delivery.Requeue(ctx))
		} else {
			check(delivery.Accept(ctx))
		}
	}
	check(consumer.Close(ctx))
	check(management.DeleteQueue(ctx, name))
	check(management.DeleteExchange(ctx, name))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
