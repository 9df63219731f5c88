"""Runs generated AMQP programs on RabbitMQ and on Quorate, and compares what their clients see.

`generator` makes a program from a seed, and `bursts` one with methods in flight on several channels.
`runner` performs its steps on one broker, and reports facts.
`comparison` does that on both brokers in lockstep, and judges a difference by the list in `allowed`.
`shrinker` reduces a program that fails.
"""
