"""`quorate migrate` from RabbitMQ 4.2 and from Debian's."""

import gzip
import json
import signal
import socket
import struct
from collections.abc import Iterator
from typing import Any

import pika
import pytest
from migration import (
    FROM,
    OVERSIZED,
    PORT,
    QUORUM,
    ROUND_MAX,
    STREAM,
    STREAM_PORT,
    TLS_PORT,
    Brokers,
    limit_of,
    numbered,
    ready,
    running_brokers,
    take_all,
)
from pika.adapters.blocking_connection import BlockingChannel

from harness import rabbitmq
from harness.broker import HOST, management_port
from harness.management import Management
from harness.process import wait_for, wait_for_count

# For a queue whose messages cannot be read twice.
ONCE = "--published-over=0-9-1"


@pytest.fixture(scope="module", params=["4.2", "debian"])
def both(request: pytest.FixtureRequest) -> Iterator[Brokers]:
    prefix = rabbitmq.install() if request.param == "4.2" else rabbitmq.install_from_debian()
    with running_brokers(request.param, prefix) as brokers:
        yield brokers


@pytest.fixture
def brokers(both: Brokers, request: pytest.FixtureRequest) -> Brokers:
    return both.in_vhost_of(request)


def test_a_message_keeps_its_order_properties_and_route(brokers: Brokers) -> None:
    def properties(number: int) -> pika.BasicProperties:
        headers = {"x-deduplication-header": "same", "x-delay": 60_000, "n": number, "t": {"a": [1, "b"]}}
        return pika.BasicProperties(
            "text/plain", None, headers, 2, 3, b"\xff\xfe", "back", "600000", f"m{number}", 7, "kind", "guest"
        )

    with brokers.there() as channel:
        channel.confirm_delivery()
        channel.exchange_declare("inner", "topic", durable=True, internal=True)
        channel.exchange_bind("inner", "amq.topic", "#")
        for queue, arguments in (("quorum", QUORUM), ("classic", None), ("other", None)):
            channel.queue_declare(queue, durable=True, arguments=arguments)
            channel.queue_bind(queue, "inner", "order.#")
        for number in range(100):
            channel.basic_publish("amq.topic", f"order.{number}", b"%d" % number, properties(number))
    with brokers.there() as channel:
        channel.basic_get("quorum")

    report = json.loads(brokers.migrate("--queue=quorum", "--queue=^class", "--json"))
    counts = [(it["queue"], it["moved"], it["on_rabbitmq"], it["on_quorate"]) for it in report["queues"]]
    assert counts == [("classic", 100, 0, 100), ("quorum", 100, 0, 100)]
    with brokers.here() as channel:
        for queue in ("quorum", "classic"):
            received = take_all(channel, queue)
            # Each delivery of a message with a dedup id has it.
            assert all((its.headers or {}).pop("x-dedup-origin") for _, its, _ in received)
            assert [(it.exchange, it.routing_key, its, body) for it, its, body in received] == [
                ("amq.topic", f"order.{number}", properties(number), b"%d" % number) for number in range(100)
            ]
        assert ready(channel, "other") == 0
        channel.confirm_delivery()
        channel.basic_publish("amq.topic", "order.new", b"")
        assert ready(channel, "other") == 1


def test_a_full_queue_keeps_the_rest_on_rabbitmq_in_order(brokers: Brokers) -> None:
    limits = {"count": {"x-max-length": 300}, "bytes": {"x-max-length-bytes": 300 * 5}}
    for code, numbers in ((0, range(200)), (1, range(200, 500))):
        for queue, limit in limits.items():
            brokers.fill(queue, numbered(numbers), limit)
        output = brokers.migrate(code=code)
    assert output.count("it is full here") == 2 and "left on RabbitMQ: 400" in output
    assert [brokers.bodies_here(queue) for queue in limits] == [numbered(range(300))] * 2
    brokers.migrate()
    assert [brokers.bodies_here(queue) for queue in limits] == [numbered(range(300, 500))] * 2


def test_an_oversized_message_stays_through_any_number_of_runs(brokers: Brokers) -> None:
    brokers.fill("jobs", [*numbered(range(100)), OVERSIZED, *numbered(range(100, 500))], QUORUM | limit_of(4))
    for _ in range(5):
        output = brokers.migrate(code=1)
        assert f"of {len(OVERSIZED)} bytes" in output and "left on RabbitMQ: 1" in output
    assert brokers.bodies_here("jobs") == numbered(range(500))

    for number in range(5):
        with brokers.start("--follow"):
            for stored in range(2):
                with brokers.there() as channel:
                    channel.basic_publish("", "jobs", b"")
                wait_for_count("later messages", lambda: brokers.count_here("jobs"), 2 * number + stored + 1)
    brokers.migrate(code=1)
    with brokers.there() as channel:
        wait_for("its return", lambda: ready(channel, "jobs"))
        assert {body == OVERSIZED for _, _, body in take_all(channel, "jobs")} == {True}


def test_a_delivery_limit_counts_before_the_statistics_show_it(brokers: Brokers) -> None:
    brokers.fill("jobs", [OVERSIZED], QUORUM)
    limit = {"delivery-limit": 1}
    Management(PORT).put(f"operator-policies/{brokers.vhost}/limit", pattern="^jobs$", definition=limit)
    for _ in range(3):
        assert "left on RabbitMQ: 1" in brokers.migrate(ONCE, code=1)


def test_a_message_at_its_delivery_limit_is_held_through_an_alarm(brokers: Brokers) -> None:
    brokers.fill("jobs", [OVERSIZED, b"behind"], QUORUM | limit_of(0))
    brokers.rabbit.rabbitmqctl(["set_vm_memory_high_watermark", "absolute", "1MB"])
    with brokers.there() as channel:
        blocked: list[object] = []
        channel.connection.add_on_connection_blocked_callback(lambda *it: blocked.append(it))
        while not blocked:
            channel.basic_publish("", "", b"")
            channel.connection.sleep(0.1)
        with brokers.start(ONCE) as process:
            wait_for("the warning", lambda: "takes no copy" in process.output())
            brokers.rabbit.rabbitmqctl(["set_vm_memory_high_watermark", "0.6"])
            assert process.wait(120) == 1
        assert (ready(channel, "jobs"), brokers.count_here("jobs")) == (1, 1)


def test_a_message_at_its_delivery_limit_survives_when_both_queues_are_full(brokers: Brokers) -> None:
    arguments = QUORUM | limit_of(0) | {"x-max-length-bytes": 50, "x-overflow": "reject-publish"}
    brokers.fill("jobs", numbered(range(10)), arguments)
    brokers.migrate(ONCE)
    brokers.fill("jobs", numbered(range(10, 20)), arguments)
    Management(PORT).put(f"policies/{brokers.vhost}/full", pattern="^jobs$", definition={"max-length": 1})
    path = f"queues/{brokers.vhost}/jobs"
    wait_for("the policy", lambda: Management(PORT).get(path).get("policy"))
    assert "'quorate-migrate.unmoved'" in brokers.migrate(ONCE, "--no-definitions", code=1)
    with brokers.there() as channel:
        assert (ready(channel, "jobs"), ready(channel, "quorate-migrate.unmoved")) == (9, 1)


def test_an_auto_delete_queue_survives_with_the_message_that_stays(brokers: Brokers) -> None:
    brokers.fill("jobs", numbered(range(50)), auto_delete=True)
    with brokers.there() as channel:
        channel.confirm_delivery()
        channel.queue_bind("jobs", "amq.fanout")
        not_text: Any = b"\xff"
        channel.basic_publish("amq.fanout", not_text, b"", pika.BasicProperties(message_id="odd"))
    assert "the message 'odd'" in brokers.migrate(ONCE, code=1)
    with brokers.there() as channel:
        wait_for("its return", lambda: ready(channel, "jobs") == 1)
    assert brokers.count_here("jobs") == 50


def test_kills_of_the_command_and_of_either_side_lose_nothing(brokers: Brokers) -> None:
    expected = numbered(range(40_000))
    brokers.fill("jobs", expected, QUORUM)

    def advance() -> None:
        count = brokers.count_here("jobs")
        wait_for("progress", lambda: brokers.count_here("jobs") > count)

    with brokers.start():
        advance()
    with brokers.start("--timeout=5m") as process:
        advance()
        leader = brokers.cluster.kill_leader(spare=brokers.cluster.nodes[0])
        advance()
        brokers.rabbit.kill()
        assert brokers.count_here("jobs") < len(expected), "the kills came too late"
        brokers.rabbit.start()
        assert process.wait(300) == 0, process.output()
    brokers.cluster.start(leader)
    received = brokers.bodies_here("jobs")
    assert list(dict.fromkeys(received)) == expected
    assert len(received) <= len(expected) + 4 * ROUND_MAX


def test_follow_takes_new_messages_and_queues_until_it_is_stopped(brokers: Brokers) -> None:
    brokers.fill("old", numbered(range(5)), QUORUM | limit_of(0))
    brokers.fill("idle", [b""], {"x-expires": 8000})
    with brokers.start("--follow", ONCE) as process:
        wait_for("the backlog", lambda: brokers.count_here("old") == 5)
        with brokers.there() as channel:
            channel.confirm_delivery()
            channel.queue_declare("new", durable=True)
            for body in numbered(range(5, 500)):
                channel.basic_publish("", "old", body)
            channel.basic_publish("", "new", b"")
        wait_for("the rest", lambda: (brokers.count_here("old"), brokers.count_here("new")) == (500, 1))
        brokers.cluster.cli("queue", "declare", "clock", "--idle-ttl=10s", f"--vhost={brokers.vhost}")
        wait_for(
            "an expiry", lambda: "clock" not in brokers.cluster.cli("queue", "list", "--vhost", brokers.vhost)
        )
        assert brokers.count_here("idle") == 1
        process.stop(signal.SIGINT, grace_s=60)
        assert process.status() == 0 and "moved 502 messages; left on RabbitMQ: 0" in process.output()
    assert brokers.bodies_here("old") == numbered(range(500))


def test_messages_that_a_consumer_holds_are_counted(brokers: Brokers) -> None:
    brokers.fill("jobs", numbered(range(10)), QUORUM)
    brokers.fill("polled", numbered(range(10)))
    brokers.fill("single", numbered(range(10)), {"x-single-active-consumer": True})
    with brokers.there() as channel:
        channel.basic_qos(prefetch_count=3)
        for queue in ("jobs", "single"):
            channel.basic_consume(queue, lambda *_: None)
        channel.basic_get("polled")
        output = brokers.migrate(ONCE, code=1)
    assert "its consumers there hold 3" in output and "RabbitMQ delivers none of its 7 messages" in output
    assert "left on RabbitMQ: 14" in output
    brokers.migrate()
    assert [brokers.count_here(queue) for queue in ("jobs", "single")] == [10, 10]


def test_dead_letters_that_wait_for_their_target_are_counted(brokers: Brokers) -> None:
    at_least_once = {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
    brokers.fill(
        "jobs", numbered(range(3)), QUORUM | at_least_once | {"x-dead-letter-exchange": "amq.direct"}
    )
    with brokers.there() as channel:
        delivery, _, _ = channel.basic_get("jobs")
        assert delivery and delivery.delivery_tag
        channel.basic_reject(delivery.delivery_tag, requeue=False)
    output = brokers.migrate(code=1)
    assert "holds back 1 message" in output and "moved 2 messages; left on RabbitMQ: 1" in output


def test_waiting_messages_expire_on_rabbitmq(brokers: Brokers) -> None:
    to_work = {"dead-letter-exchange": "", "dead-letter-routing-key": "work"}
    Management(PORT).put(f"policies/{brokers.vhost}/delay", pattern="^wait", definition=to_work)
    brokers.fill("work", [])
    with brokers.start("--follow") as process, brokers.there() as channel:
        wait_for("the start", lambda: "following" in process.output())
        channel.confirm_delivery()
        for queue, arguments in (("wait-classic", None), ("wait-quorum", QUORUM | limit_of(5))):
            channel.queue_declare(queue, durable=True, arguments=arguments)
            channel.basic_publish("", queue, b"first")
            channel.basic_publish("", queue, b"due", pika.BasicProperties(expiration="15000"))
            channel.basic_publish("", queue, b"last")
        brokers.fill("wait-ttl", [b"due"], {"x-message-ttl": 15_000})
        wait_for("the expiry", lambda: brokers.count_here("work") == 3)
        wait_for(
            "the rest", lambda: brokers.count_here("wait-classic") + brokers.count_here("wait-quorum") == 4
        )
        process.stop(signal.SIGINT, grace_s=60)
        assert process.status() == 0 and "has started again" not in process.output(), process.output()
    with brokers.here() as channel:
        reasons = [(it.headers or {})["x-first-death-reason"] for _, it, _ in take_all(channel, "work")]
    assert reasons == ["expired"] * 3
    assert brokers.bodies_here("wait-quorum") == [b"first", b"last"]


def test_a_work_queue_with_a_ttl_is_told_from_a_delay_queue(brokers: Brokers) -> None:
    for queue in ("consumed", "named"):
        brokers.fill(queue, [b""], {"x-message-ttl": 600_000, "x-dead-letter-exchange": "amq.direct"})
    assert "stay on RabbitMQ until they expire" in brokers.migrate("--dry-run")
    output = brokers.migrate(code=1)
    assert "--restart-ttl=named" in output and "left on RabbitMQ: 2" in output
    with brokers.here() as channel:
        channel.basic_consume("consumed", lambda *_: None)
        assert brokers.migrate("--restart-ttl=named").count("the TTL of 1 message has started again") == 2


def test_a_stream_is_counted_past_forwarded_and_compressed_messages(brokers: Brokers) -> None:
    brokers.fill("events", [b"a", b"b"], STREAM)
    brokers.migrate("--no-messages")
    with brokers.here() as channel:
        channel.confirm_delivery()
        channel.basic_publish("", "events", b"b", pika.BasicProperties(headers={"x-stream-offset": 1}))
    assert "moved 2 messages; left on RabbitMQ: 0" in brokers.migrate()
    publish_compressed(brokers.vhost, "events", count=5)
    if Management(PORT).get("overview")["rabbitmq_version"].startswith("3."):
        assert "INTERNAL_ERROR" in brokers.migrate("--timeout=3s", code=4)
    else:
        assert "moved 0 messages; left on RabbitMQ: 5" in brokers.migrate(code=1)


def test_the_segments_of_a_stream_are_no_missing_messages(brokers: Brokers) -> None:
    limits = {"x-stream-max-segment-size-bytes": 5_000, "x-max-length-bytes": 20_000}
    with brokers.there() as channel:
        channel.confirm_delivery()
        for count in range(30, 36):
            channel.queue_declare(f"of-{count}", durable=True, arguments=STREAM | limits)
            for _ in range(count):
                channel.basic_publish("", f"of-{count}", bytes(1000))
    brokers.migrate("--no-messages")
    brokers.quorate("policy", "set", "all", "^of-", "max-length-bytes=1000000")
    brokers.migrate("--no-definitions")


def test_a_copy_that_retention_shortens_fails_the_run(brokers: Brokers) -> None:
    brokers.fill("events", [bytes(10_000)] * 100, STREAM | {"x-max-length-bytes": 100_000})
    assert "the copy may keep fewer" in brokers.migrate("--dry-run")
    assert "retention here has already removed" in brokers.migrate(code=1)
    brokers.quorate("queue", "delete", "events")
    brokers.migrate("--no-messages")
    brokers.quorate("queue", "update", "events", "--max-bytes=1GB")
    brokers.migrate("--no-definitions")
    assert brokers.count_here("events") == 100


def test_the_login_of_the_amqp_url_is_used(brokers: Brokers) -> None:
    brokers.fill("jobs", [b""])
    api = Management(PORT)
    api.put("users/mover", password="secret", tags="")
    api.put(f"permissions/{brokers.vhost}/mover", configure=".*", write=".*", read=".*")
    api.delete(f"permissions/{brokers.vhost}/guest")
    assert "refuses the user 'mover'" in brokers.migrate(f"--from-amqp=mover:wrong@{HOST}:{PORT}", code=1)
    brokers.migrate(f"--from-amqp=mover:secret@{HOST}:{PORT}")
    assert brokers.count_here("jobs") == 1


def test_a_login_that_does_not_see_all_queues_is_refused(brokers: Brokers) -> None:
    brokers.fill("jobs", [b""])
    Management(PORT).put("users/watcher", password="secret", tags="monitoring")
    source = f"--from={FROM.replace('guest:guest', 'watcher:secret')}"
    assert "the tag administrator" in brokers.migrate(source, "--no-definitions", code=1)


def test_a_stream_is_copied_once_and_its_offsets_are_reported(brokers: Brokers) -> None:
    def publish(channel: BlockingChannel, bodies: list[bytes]) -> None:
        channel.tx_select()
        for body in bodies:
            channel.basic_publish("", "events", body)
        channel.tx_commit()

    def read(channel: BlockingChannel, count: int) -> list[bytes | None]:
        channel.basic_qos(prefetch_count=count)
        deliveries = channel.consume("events", arguments={"x-stream-offset": "first"}, inactivity_timeout=30)
        return [next(deliveries)[2] for _ in range(count)]

    stream = {"x-queue-type": "stream", "x-max-age": "1h"}
    early, late = [b"%01000d" % number for number in range(5000)], [b"a", b"b"]
    with brokers.there() as channel:
        channel.queue_declare("events", durable=True, arguments=stream)
        publish(channel, early)
    with brokers.start("--follow") as killed:
        wait_for("a part of the copy", lambda: brokers.count_here("events") > 0)
        killed.kill()
    assert "the offsets 0 to 4999 are the same here" in brokers.migrate()

    with brokers.here() as here, brokers.there() as there:
        publish(here, [b"own"])
        publish(there, late)
    assert "RabbitMQ's offsets 5000 to 5001 are 5001 to 5002 here" in brokers.migrate()
    (row,) = json.loads(brokers.migrate("--json"))["queues"]
    assert (row["moved"], row["on_quorate"], len(row["offsets"])) == (0, 5003, 2)
    with brokers.here() as here, brokers.there() as there:
        assert read(here, 5003) == [*early, b"own", *late]
        assert read(there, 5002) == early + late

    with brokers.there() as channel:
        channel.queue_delete("events")
        channel.queue_declare("events", durable=True, arguments=stream)
    assert "declared again on RabbitMQ" in brokers.migrate(code=1)


def test_a_dry_run_names_what_will_not_work_and_changes_nothing(brokers: Brokers) -> None:
    brokers.fill("jobs", numbered(range(10)), QUORUM)
    brokers.fill("large", [OVERSIZED])
    brokers.fill("events", [], STREAM)
    with brokers.there() as channel:
        channel.exchange_declare("keys", "x-consistent-hash", durable=True)
    with socket.create_connection((HOST, 61613)) as stomp:
        stomp.sendall(
            b"CONNECT\naccept-version:1.2\nhost:%s\nlogin:guest\npasscode:guest\n\n\0"
            % brokers.vhost.encode()
        )
        assert stomp.recv(9) == b"CONNECTED"
        wait_for("the listing", lambda: "STOMP" in brokers.migrate("--dry-run", code=1))
        output = brokers.migrate("--dry-run", code=1)
    for finding in ("plugin rabbitmq_stomp", "is a stream", "a message above the limit of 16", "of disk"):
        assert finding in output
    assert "'keys' in vhost" in output and "quorate issuer add" in output and "backend_oauth2" not in output
    assert brokers.vhost not in brokers.cluster.cli("vhost", "list")
    with brokers.there() as channel:
        assert [it.redelivered for it, _, _ in take_all(channel, "jobs")] == [False] * 10


def test_tls_and_logins_work_or_say_what_is_wrong(brokers: Brokers, monkeypatch: pytest.MonkeyPatch) -> None:
    brokers.fill("jobs", [bytes(8 << 20)])
    source = f"--from=https://guest@localhost:{management_port(TLS_PORT)}"
    ca = f"--from-ca={brokers.logs}/ca.pem"
    identity = [f"--from-cert={brokers.logs}/client-ann.pem", f"--from-key={brokers.logs}/client-ann.key"]
    assert "QUORATE_FROM_PASSWORD" in brokers.migrate(source, code=2)
    monkeypatch.setenv("QUORATE_FROM_PASSWORD", "hunter2")
    output = brokers.migrate(source, ca, code=1)
    assert "refuses the user 'guest'" in output and "hunter2" not in output
    monkeypatch.setenv("QUORATE_FROM_PASSWORD", "guest")
    assert "--from-ca" in brokers.migrate(source, code=4)
    assert f"localhost:{TLS_PORT}" in brokers.migrate(source, ca, code=4)
    quorate = f"--from-amqp={HOST}:{brokers.cluster.nodes[0].amqp_port}"
    assert "belongs to the cluster" in brokers.migrate(quorate, code=4)
    brokers.migrate(source, ca, *identity)
    assert brokers.bodies_here("jobs") == [bytes(8 << 20)]


def publish_compressed(vhost: str, stream: str, count: int) -> None:
    """Publishes one batch with gzip, over RabbitMQ's stream protocol."""

    def sized(size_format: str, value: bytes) -> bytes:
        return struct.pack(size_format, len(value)) + value

    with socket.create_connection((HOST, STREAM_PORT), 60) as wire, wire.makefile("rb") as replies:

        def send(key: int, fields: bytes) -> None:
            wire.sendall(sized(">I", struct.pack(">HH", key, 1) + fields))

        def receive() -> bytes:
            return replies.read(int.from_bytes(replies.read(4)))

        def request(key: int, fields: bytes) -> None:
            send(key, bytes(4) + fields)
            assert receive()[8:10] == b"\0\1"

        declare_publisher, publish = 1, 2
        properties, mechanisms, authenticate, tune, open_vhost = range(17, 22)
        request(properties, bytes(4))
        request(mechanisms, b"")
        request(authenticate, sized(">H", b"PLAIN") + sized(">I", b"\0guest\0guest"))
        send(tune, receive()[4:])
        request(open_vhost, sized(">H", vhost.encode()))
        request(declare_publisher, bytes(3) + sized(">H", stream.encode()))
        empty_amqp_1_0_message, batch_with_gzip = b"\0\x53\x75\xa0\0", 0x90
        batch = sized(">I", empty_amqp_1_0_message) * count
        head = struct.pack(">BIQBHI", 0, 1, 1, batch_with_gzip, count, len(batch))
        send(publish, head + sized(">I", gzip.compress(batch)))
        assert receive()[:2] == b"\0\3", "it is confirmed"
