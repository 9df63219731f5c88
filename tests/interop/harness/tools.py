"""Installs the tools with which operators configure RabbitMQ."""

from pathlib import Path

from . import fetch, rabbitmq

ANSIBLE = ("ansible==12.3.0", "ansible-core==2.19.15", "jinja2==3.1.6", "resolvelib==1.2.1")


def rabbitmqadmin() -> Path:
    """Version 1, a Python script that comes with the management plugin."""
    plugin = f"{rabbitmq.MANAGEMENT_PLUGIN}-{rabbitmq.VERSION}"
    return rabbitmq.install() / "lib/rabbitmq/plugins" / plugin / "priv/www/cli/rabbitmqadmin"


def ansible() -> Path:
    """A directory for PYTHONPATH, with the collection community.rabbitmq."""
    return fetch.python_wheels(*ANSIBLE)
