"""Measures three nodes of Quorate and of RabbitMQ for the tables of docs/performance.md: `just compare`."""
