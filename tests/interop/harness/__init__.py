"""Runs AMQP client suites against Quorate, or against RabbitMQ for comparison."""
