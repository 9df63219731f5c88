package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const (
	batchSize      = 100
	confirmTimeout = 30 * time.Second // Longer than an election.
)

// A publisher publishes the orders 0 to count-1 in batches.
type publisher struct {
	run       string // Keeps the dedup ids of different runs apart.
	count     int
	confirmed int // The broker has every order below this number.
}

func newPublisher(count int) *publisher {
	return &publisher{run: fmt.Sprintf("%d-%d", time.Now().UnixNano(), os.Getpid()), count: count}
}

// publish starts at the first unconfirmed order, so after a failure it republishes the open batch.
func (p *publisher) publish(channel *amqp.Channel) error {
	if err := channel.Confirm(false); err != nil {
		return err
	}
	// Each holds a whole batch, because a full one would block the connection.
	confirms := channel.NotifyPublish(make(chan amqp.Confirmation, batchSize))
	returns := channel.NotifyReturn(make(chan amqp.Return, batchSize))

	for p.confirmed < p.count {
		end := p.confirmed
		for ; end < p.count && end < p.confirmed+batchSize; end++ {
			if err := p.send(channel, end); err != nil {
				return err
			}
		}
		if err := waitForConfirms(confirms, end-p.confirmed); err != nil {
			return err
		}
		// A message that reaches no queue is returned, and then confirmed.
		if len(returns) > 0 {
			return errors.New("the queue was deleted")
		}
		p.confirmed = end
		fmt.Println("confirmed", p.confirmed)
	}
	return nil
}

func (p *publisher) send(channel *amqp.Channel, order int) error {
	const mandatory, immediate = true, false
	return channel.PublishWithContext(context.Background(), "", queue, mandatory, immediate, amqp.Publishing{
		DeliveryMode: amqp.Persistent,
		// An unconfirmed message may have arrived. Quorate drops a second one with the same id.
		Headers: amqp.Table{"x-dedup-id": fmt.Sprintf("%s-%d", p.run, order)},
		Body:    []byte(strconv.Itoa(order)),
	})
}

func waitForConfirms(confirms <-chan amqp.Confirmation, count int) error {
	timeout := time.NewTimer(confirmTimeout)
	defer timeout.Stop()
	for ; count > 0; count-- {
		select {
		case confirm, open := <-confirms:
			if !open {
				return amqp.ErrClosed
			}
			if !confirm.Ack {
				return errors.New("the broker refused a message")
			}
		case <-timeout.C:
			return errors.New("timed out waiting for confirms")
		}
	}
	return nil
}
