#!/bin/sh
# Init scripts end with RabbitMQ's entry point. Here rabbitmq-server does its work.
exec "$@"
