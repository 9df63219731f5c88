"""The deliberate differences from RabbitMQ. They are the table in docs/amqp.md.

`tests/interop/run --write-differences` writes that table.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from . import matchers
from .difference import Difference
from .runner import Path


@dataclass(frozen=True)
class Row:
    """A row without matchers is a difference that no program shows."""

    subject: str
    text: str
    # Why a step differs. The brokers' states may differ from there on.
    explains: Sequence[Callable[[Difference], bool]] = ()
    # Why one fact differs. Later steps are not affected.
    ignores: Sequence[Callable[[Difference, Path], bool]] = ()


ALLOWED = (
    Row(
        "Errors",
        "Some methods that RabbitMQ refuses work, such as redeclaring a classic queue as a quorum queue, "
        "or the reverse. "
        "A method with two faults may get the other one's code. Unbinding another connection's exclusive "
        "queue gets 405.",
        [matchers.more_lenient, matchers.other_code, matchers.unbind_of_locked_queue],
    ),
    Row(
        "Durability",
        "Every queue is replicated and synced. Transient queues and messages survive restarts.",
    ),
    Row(
        "Quorum queues",
        "They behave like classic queues in these points: length limits, `reject-publish-dlx`, channel "
        "prefetch, the order of requeued messages, exclusive consumers, consumer counts, and `redelivered` "
        "on dead letters. Among single active consumers of equal priority, they also choose as classic "
        "queues do.<br>They accept `x-max-priority`.<br>If a "
        "consumer displaces the single active one and then leaves, the displaced one continues at once.",
        [
            matchers.exclusive_consumer_of_quorum_queue,
            matchers.quorum_queue_over_its_limit,
            matchers.requeued_to_quorum_queue,
            matchers.channel_prefetch_of_quorum_queue,
            matchers.active_consumer_of_quorum_queue,
        ],
        [matchers.consumers_of_quorum_queue, matchers.dead_letter_in_quorum_queue],
    ),
    Row(
        "Streams",
        "A confirm waits for a sync. Filters and `last` select single messages, not chunks. Retention "
        "removes blocks of up to 256 KiB, not segments. The message count is current. Headers keep their "
        "types, tables and arrays included. Consumers have no timeout. A delete honours `if-empty` and "
        "`if-unused`. An ack never frees the prefetch of a later consumer with the same tag.",
        [matchers.chunks_of_stream, matchers.retention_of_stream, matchers.condition_of_stream_delete],
        [matchers.stale_count_of_stream, matchers.converted_header_of_stream],
    ),
    Row(
        "Transactions",
        "They are routed and checked at the commit, and are atomic over all queues up to a "
        "[size](limits.md#amqp). Requeues come first.",
        [
            matchers.refused_at_commit,
            matchers.routed_at_commit,
            matchers.requeued_at_commit,
            matchers.refused_transaction,
        ],
    ),
    Row(
        "Channel prefetch",
        "A message from `basic.get` never counts against it, even if the channel held it before `basic.qos`.",
        [matchers.get_before_channel_prefetch],
    ),
    Row(
        "TTL",
        "A message expires anywhere in its queue, not only at the head. A TTL of 0 is 1 ms.",
        [matchers.expired_behind_the_head, matchers.expired_in_other_order],
    ),
    Row(
        "Length limits",
        "Requeued messages go to waiting consumers before a limit drops any.",
        [matchers.requeued_over_the_limit],
    ),
    Row(
        "`x-delivery-limit`",
        "1,000 or more is no limit. Without a dead-letter exchange, a message past it stays for "
        "`quorate redrive`. With a limit, a message whose connections keep breaking is "
        "[isolated](semantics.md#broken-connections), and one that keeps being returned "
        "[lets others pass](#delivery-limits). Every durable queue sets the headers of a redelivery.",
        [matchers.isolated],
        [matchers.delivery_count_of_classic_queue],
    ),
    Row(
        "`x-consumer-timeout`",
        "There is no default without `--amqp-consumer-timeout`. A late ack is ignored, except that it "
        "refuses a transaction. The consumer gets no `basic.cancel`. It gets nothing more until it settles "
        "a delivery, and after `basic.recover` it may wait up to 10 s longer.",
    ),
    Row(
        "Delayed messages",
        "They do not count toward `x-max-length`, their TTL begins when they are due, and they then keep "
        "their priority.",
    ),
    Row(
        "Classic queues",
        "They honour `x-opt-delivery-time`, consumer timeouts, delivery limits and `x-delayed-retry-*` too.",
    ),
    Row(
        "Features that RabbitMQ has removed",
        "Transient queues that are not exclusive, such as Celery's, `x-queue-master-locator`, "
        "`x-queue-version: 1`, a binding key with three `#`, and a prefetch for a whole channel all work.",
    ),
    Row(
        "Dead letters",
        "A dead letter waits in its queue while one of its targets is full, while its exchange is missing, "
        "or while it has no route. If the queue then loses that exchange, the letter stays in the dead set, "
        "and a delete of the queue counts it. One that would go round in a cycle stays in the dead set, "
        "unless it has expired or was evicted, and its own queue is its only target.<br>If dead letters and "
        "other messages reach a queue at the same time, their order may differ from RabbitMQ's. A length "
        "limit may then drop another message.<br>Two rules are those of RabbitMQ 3: the broker adds to an "
        "`x-death` header that the publisher has set, and `x-dead-letter-routing-key` removes "
        "`CC`.<br>RabbitMQ takes a key that is also in `BCC` out of its place in the `routing-keys` of "
        "`x-death`, and Quorate does not.",
        [
            matchers.dead_letter_waits,
            matchers.dead_letter_is_kept,
            matchers.kept_dead_letter_is_deleted,
            matchers.dead_letters_in_other_order,
            matchers.other_dead_letter_dropped,
        ],
        [matchers.death_headers, matchers.death_key_that_is_also_bcc],
    ),
    Row(
        "Routing",
        "Hash exchanges choose other queues, and count each binding. Equal consumers take turns in another "
        "order, and a single active one waits until its predecessor's messages are settled. Headers that "
        "are not strings match by their text, and bytes that are not UTF-8 match and hash alike. A "
        "`mandatory` direct reply to a client that is gone is returned.",
        [
            matchers.other_choice,
            matchers.hash_binding_remains,
            matchers.other_consumer,
            matchers.next_active_consumer_waits,
            matchers.loosely_equal_header,
        ],
        [matchers.returned_reply],
    ),
    Row(
        "Names and sizes",
        "Names and routing keys are UTF-8. Names have no control characters and no white space at either "
        "end. [Limits](limits.md) differ.",
        [matchers.refused_name, matchers.too_many_keys],
    ),
    Row(
        "Native use",
        "A queue that was declared natively can be redeclared without arguments, or with `x-queue-type` "
        "alone. A stream also takes the arguments that give its limits. The CLI calls the default exchange "
        "`amq.default`. The `amq.` exchanges appear when they are first used.",
    ),
    Row(
        "Permissions",
        "An administrator needs none, and nor does `guest` while [no login is needed](security.md#logins). "
        "Write on a queue allows a publish to it through the default exchange. A passive declare needs any "
        "one of the three.",
    ),
    Row(
        "Server properties",
        "`product` is `Quorate`. Celery then expects `basic.qos` to change running consumers, so for "
        "py-amqp it does.",
    ),
    Row(
        "Not supported",
        "RabbitMQ's stream protocol and super streams, `channel.flow` off, other exchange types, "
        "`rabbitmqctl` outside [the RabbitMQ image](rabbitmq-image.md#commands), and the plugins' "
        "paths of the [management API](management-api.md). "
        "`connection.update-secret` renews only the "
        "[token of an identity provider](identity-providers.md#renewal-and-expiry).",
    ),
)


# The rules in which Quorate follows RabbitMQ 4.4, and differs from the 4.2 that the test runs.
CHANGED = (
    Row(
        "Delivery limit",
        "`basic.nack` and `basic.recover` do not count in a quorum queue.",
        [matchers.returned_past_the_limit],
    ),
    Row(
        "Headers of a redelivery",
        "`x-acquired-count` counts the deliveries, and `x-delivery-count` only the failures.",
        ignores=[matchers.acquired_count, matchers.delivery_count_after_return],
    ),
    Row(
        "Priorities",
        "A quorum queue has 32 strict ones.",
        [matchers.strict_priorities],
    ),
)


# By their numbers in the list of docs/scaling.md. Without a placement, no error has these texts.
PLACED = (
    Row("Placed queues, 2", "", [matchers.refused_with("cannot span partitions or placements")]),
    Row("Placed queues, 11", "", [matchers.refused_with("partitions, and cannot have a single active")]),
    Row("Placed streams", "", [matchers.refused_with("partitions, because they would have no common")]),
)


def explaining(difference: Difference) -> Row | None:
    # Bursts avoid the deliberate differences, and a matcher would see only the last of their steps.
    rows = () if difference.step.burst else (*PLACED, *ALLOWED, *CHANGED)
    return next((row for row in rows if any(matcher(difference) for matcher in row.explains)), None)


def without_ignored(difference: Difference) -> Difference:
    ignores = [matcher for row in (*ALLOWED, *CHANGED) for matcher in row.ignores]
    paths = [path for path in difference.paths if not any(matcher(difference, path) for matcher in ignores)]
    return replace(difference, paths=paths)


def table() -> str:
    return "\n".join(
        ["| subject | here |", "| --- | --- |", *(f"| {row.subject} | {row.text} |" for row in ALLOWED)]
    )
