// Orders is a publisher and a worker that survive the loss of the node that they are connected to.
//
// Start `orders work` a few times, then `orders publish 10000`.
package main

import (
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const (
	queue       = "orders"
	defaultURLs = "amqp://localhost:5672;amqp://localhost:5673;amqp://localhost:5674"
	retryDelay  = time.Second
)

func main() {
	if len(os.Args) == 2 && os.Args[1] == "work" {
		withReconnection(work)
		return
	}
	if len(os.Args) == 3 && os.Args[1] == "publish" {
		if count, err := strconv.Atoi(os.Args[2]); err == nil {
			withReconnection(newPublisher(count).publish)
			return
		}
	}
	log.Fatal("usage: orders work | orders publish COUNT")
}

// withReconnection calls use with a channel to each node of AMQP_URL in turn, until it returns nil.
func withReconnection(use func(*amqp.Channel) error) {
	list := os.Getenv("AMQP_URL")
	if list == "" {
		list = defaultURLs
	}
	urls := strings.Split(list, ";")
	for node := 0; ; node = (node + 1) % len(urls) {
		err := withChannel(urls[node], use)
		if err == nil {
			return
		}
		log.Printf("node %d failed: %v", node, err)
		time.Sleep(retryDelay)
	}
}

func withChannel(url string, use func(*amqp.Channel) error) error {
	// Dial asks for a heartbeat every 10 s, which detects a silent node.
	connection, err := amqp.Dial(url)
	if err != nil {
		return err
	}
	defer connection.Close()
	channel, err := connection.Channel()
	if err != nil {
		return err
	}
	const durable, autoDelete, exclusive, noWait = true, false, false, false
	if _, err := channel.QueueDeclare(queue, durable, autoDelete, exclusive, noWait, nil); err != nil {
		return err
	}
	return use(channel)
}
