package main

import (
	"errors"
	"fmt"

	amqp "github.com/rabbitmq/amqp091-go"
)

// A small prefetch leaves the rest of the queue to the other workers.
const prefetch = 20

// work processes orders until the channel closes or the broker cancels the consumer.
func work(channel *amqp.Channel) error {
	if err := channel.Qos(prefetch, 0, false); err != nil {
		return err
	}
	const autoAck, exclusive, noLocal, noWait = false, false, false, false
	deliveries, err := channel.Consume(queue, "", autoAck, exclusive, noLocal, noWait, nil)
	if err != nil {
		return err
	}
	fmt.Println("waiting for orders")
	for delivery := range deliveries {
		// Stands for real work, which must be idempotent: an order whose ack is lost is delivered again.
		fmt.Printf("processed %s\n", delivery.Body)
		// Ack last: if this worker dies earlier, another one gets the order.
		if err := delivery.Ack(false); err != nil {
			return err
		}
	}
	return errors.New("the consumer was closed")
}
