"""rabbitmqadmin v1 and Ansible configure a broker twice, and the second run changes nothing."""

import json
import re
import sys
from pathlib import Path
from typing import Any

from harness import tools
from harness.broker import HOST
from harness.management import Management
from harness.process import call

PLAYBOOK = Path(__file__).with_name("playbook.yaml")
TASK_COUNT = 8
# What rabbitmqadmin needs to name each object, and what else to declare it.
OBJECTS = [
    ("vhost name=depot", ""),
    # A password would get a new salt in each run.
    ("user name=porter", "password_hash=kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR tags=monitoring"),
    ("permission vhost=depot user=porter", "configure=^$ write=.* read=.*"),
    ("vhost_limit vhost=depot name=max-queues", "value=10"),
    ("policy name=ttl", 'pattern=^parcels definition={"message-ttl":3600000} apply-to=queues priority=1'),
    ("operator_policy name=cap", 'pattern=.* definition={"max-length":100} apply-to=queues'),
    ("exchange name=inbound", 'type=direct arguments={"alternate-exchange":"amq.fanout"}'),
    ("queue name=parcels", 'queue_type=quorum arguments={"x-max-length":50,"owner":"depot"}'),
]


def definitions(api: Management) -> set[str]:
    lists = {kind: items for kind, items in api.get("definitions").items() if isinstance(items, list)}
    return {f"{kind} {json.dumps(item, sort_keys=True)}" for kind, items in lists.items() for item in items}


def test_rabbitmqadmin(api: Management, tmp_path: Path) -> None:
    def admin(command: str, vhost: str = "--vhost=depot") -> str:
        login = f"--host={HOST} --port={api.port} --username={api.user} --password={api.password}"
        arguments = f"{login} {vhost} --format=raw_json {command}".split()
        return call([sys.executable, tools.rabbitmqadmin(), *arguments], {"HOME": str(tmp_path)})

    def column(command: str, field: str = "name") -> list[Any]:
        return [row[field] for row in json.loads(admin(command))]

    def declare() -> set[str]:
        for name, settings in OBJECTS:
            admin(f"declare {name} {settings}")
        admin("declare binding source=inbound destination=parcels routing_key=new")
        return definitions(api)

    empty = definitions(api)
    declared = declare()
    for payload in ("first", "second"):
        assert "NOT routed" not in admin(f"publish exchange=inbound routing_key=new payload={payload}")
    assert declare() == declared
    for command in ("export", "import"):
        admin(f"{command} {tmp_path}/definitions.json", vhost="")
    assert definitions(api) == declared

    assert column("list queues", "arguments") == [
        {"x-queue-type": "quorum", "x-max-length": 50, "owner": "depot"}
    ]
    assert sorted(column("list bindings", "source")) == ["", "inbound"]
    assert column("list policies") + column("list operator_policies") == ["ttl", "cap"]
    assert column("list vhost_limits", "value") == [{"max-queues": 10}]
    assert "inbound" in column("list exchanges")
    assert "porter" in column("list permissions", "user")
    assert column("get queue=parcels ackmode=ack_requeue_false", "payload") == ["first"]
    admin("purge queue name=parcels")
    assert column("get queue=parcels", "payload") == []

    admin("delete binding source=inbound destination_type=queue destination=parcels properties_key=new")
    for name, _ in reversed(OBJECTS):
        admin(f"delete {name}")
    assert definitions(api) == empty


def test_ansible(api: Management, tmp_path: Path) -> None:
    def changed_count() -> int:
        login = f"api_host={HOST} api_port={api.port} api_user={api.user} api_password={api.password}"
        env = {
            "PYTHONPATH": str(tools.ansible()),
            "ANSIBLE_HOME": str(tmp_path),
            "ANSIBLE_PIPELINING": "1",
            "LC_ALL": "C.UTF-8",
        }
        output = call([sys.executable, "-m", "ansible.cli.playbook", PLAYBOOK, f"--extra-vars={login}"], env)
        print(output)
        return int(re.findall(rf"ok={TASK_COUNT} +changed=(\d+)", output)[0])

    assert changed_count() == TASK_COUNT
    configured = definitions(api)
    assert changed_count() == 0
    assert definitions(api) == configured
