"""Recognizes the deliberate differences. A matcher needs a cause in the program, and a fitting effect."""

from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

from .difference import Difference
from .program import LAST_REPLY_TO
from .runner import Facts, Path
from .values import MATCHED_HEADERS
from .wire import Typed

_NAMES = ("queue", "exchange", "source", "destination")
_NAME_ARGUMENTS = ("x-dead-letter-exchange", "x-dead-letter-routing-key", "alternate-exchange")
_VALIDATED = (
    "queue.declare",
    "exchange.declare",
    "queue.bind",
    "exchange.bind",
    "basic.consume",
    "basic.publish",
)
_LENGTH_LIMITS = ("x-max-length", "x-max-length-bytes")


def more_lenient(case: Difference) -> bool:
    """RabbitMQ refuses a value or a feature. A missing, locked or busy queue is neither."""
    theirs, ours = case.errors
    if ours or not theirs:
        return False
    if theirs in (403, 405):
        return case.step.method in ("basic.consume", "basic.get") and True in case.declared(
            "x-single-active-consumer"
        )
    return bool(theirs == "lost" or theirs >= 500 or (theirs == 406 and case.step.method in _VALIDATED))


def other_code(case: Difference) -> bool:
    theirs, ours = case.errors
    return bool(theirs and ours and theirs != ours and ours not in (541, "lost"))


def refused_at_commit(case: Difference) -> bool:
    return (
        case.errors == [403, None] and case.step.method == "basic.publish" and bool(case.steps("tx.select"))
    )


def exclusive_consumer_of_quorum_queue(case: Difference) -> bool:
    is_exclusive = any(step.fields.get("exclusive") for step in case.steps("basic.consume"))
    return case.errors == [None, 403] and is_exclusive and _has_quorum_queue(case)


def consumers_of_quorum_queue(case: Difference, path: Path) -> bool:
    if (
        path[-1] != "consumers"
        or path not in case.theirs
        or path not in case.ours
        or not _has_quorum_queue(case)
    ):
        return False
    if case.theirs[path] > case.ours[path]:
        # RabbitMQ counts a get, and a cancelled consumer, while it holds a message.
        return bool(case.steps("basic.get") or case.steps("basic.cancel"))
    return True in case.declared("x-single-active-consumer")


def quorum_queue_over_its_limit(case: Difference) -> bool:
    rejects = any(
        step.arguments.get("x-queue-type") == "quorum"
        and str(step.arguments.get("x-overflow")).startswith("reject-publish")
        for step in case.program
    )
    return rejects and _has_length_limit(case) and _only_messages_differ(case)


def requeued_to_quorum_queue(case: Difference) -> bool:
    """Without a delivery limit, RabbitMQ requeues to the tail. Requests differ only in their counts."""
    messages = {
        path[:4]
        for path in case.paths
        if path[4:] == ("body",) or (path[-1] == "x-delivery-count" and _body(case.ours, path) == "request")
    }
    requeued = [facts.get((*each, "redelivered")) for each in messages for facts in (case.theirs, case.ours)]
    is_unlimited = any(isinstance(limit, int) and limit < 0 for limit in _numbers(case, "x-delivery-limit"))
    has_effect = any(requeued) if is_unlimited else all(requeued)
    return _has_quorum_queue(case) and bool(messages) and has_effect and _only_deliveries_differ(case)


def channel_prefetch_of_quorum_queue(case: Difference) -> bool:
    is_limited = any(step.fields.get("global") for step in case.steps("basic.qos"))
    return is_limited and _has_quorum_queue(case) and len(_bodies(case.theirs)) > len(_bodies(case.ours))


def get_before_channel_prefetch(case: Difference) -> bool:
    """RabbitMQ counts the gets that a channel holds when it sets its prefetch, and no later ones."""
    held: set[tuple[int, int]] = set()
    has_cause = False
    for step in case.program:
        if step.method == "basic.get" and not step.fields.get("no_ack"):
            held.add((step.connection, step.channel))
        elif step.method == "basic.qos" and step.fields.get("global"):
            has_cause |= (step.connection, step.channel) in held
    return has_cause and _only_messages_differ(case) and len(_bodies(case.ours)) > len(_bodies(case.theirs))


def strict_priorities(case: Difference) -> bool:
    has_cause = any("priority" in step.properties for step in case.program)
    # A length limit drops the message whose turn it is.
    has_effect = _only_order_differs(case) or (_has_length_limit(case) and _only_messages_differ(case))
    return has_cause and _has_quorum_queue(case) and has_effect


def returned_past_the_limit(case: Difference) -> bool:
    is_limited = any(isinstance(limit, int) and limit >= 0 for limit in _numbers(case, "x-delivery-limit"))
    return is_limited and _has_quorum_queue(case) and _has_return(case) and _only_messages_differ(case)


def acquired_count(case: Difference, path: Path) -> bool:
    is_redelivered = bool(case.ours.get((*path[:4], "redelivered")))
    return path[-1] == "x-acquired-count" and path not in case.theirs and is_redelivered


def delivery_count_after_return(case: Difference, path: Path) -> bool:
    if path[-1] != "x-delivery-count" or not _has_quorum_queue(case) or not _has_return(case):
        return False
    return bool(case.theirs.get(path) == case.ours.get((*path[:-1], "x-acquired-count")))


def active_consumer_of_quorum_queue(case: Difference) -> bool:
    """RabbitMQ serves a displaced consumer only once it has settled all, even if its successor has left."""
    has_priority = any("x-priority" in step.arguments for step in case.steps("basic.consume"))
    is_single = any(
        step.arguments.get("x-single-active-consumer") is True
        and step.arguments.get("x-queue-type") == "quorum"
        for step in case.steps("queue.declare")
    )
    return has_priority and is_single and _only_messages_differ(case) and _holds_more(case.theirs, case.ours)


def dead_letter_in_quorum_queue(case: Difference, path: Path) -> bool:
    is_dead_letter = (*path[:4], "properties", "headers", "x-last-death-queue") in case.theirs
    return path[-1] in ("redelivered", "x-delivery-count") and is_dead_letter and _has_quorum_queue(case)


def routed_at_commit(case: Difference) -> bool:
    """The topology changed after the first publish of a transaction."""
    step = case.step
    changes_topology = has_published = False
    for each in case.program[:-1]:
        if (each.connection, each.channel) == (step.connection, step.channel):
            has_published = each.method == "basic.publish" or (has_published and each.method != "tx.commit")
        changes = each.method.startswith(("queue.", "exchange.", "policy.")) or each.method.endswith(
            (".close", ".break", ".cancel")
        )
        changes_topology = has_published and (changes_topology or changes)
    return step.method == "tx.commit" and changes_topology


def requeued_at_commit(case: Difference) -> bool:
    is_requeued = any(value is True for path, value in case.ours.items() if path[4:] == ("redelivered",))
    return case.step.method == "tx.commit" and is_requeued and _only_order_differs(case)


def refused_transaction(case: Difference) -> bool:
    return case.step.method == "tx.commit" and _can_be_full(case)


def expired_behind_the_head(case: Difference) -> bool:
    expires = any(step.starts_timer and "expiration" in step.properties for step in case.program)
    # The dead letters of such messages arrive only here.
    has_effect = _holds_more(case.theirs, case.ours) or _has_dead_letter_exchange(case)
    return expires and _only_messages_differ(case) and has_effect


def expired_in_other_order(case: Difference) -> bool:
    """Messages that expire together, or that are also over a limit."""
    is_expired = any("expired" in facts.values() for facts in (case.theirs, case.ours))
    has_cause = _has_length_limit(case) or any("priority" in step.properties for step in case.program)
    return is_expired and has_cause and _only_deliveries_differ(case)


def requeued_over_the_limit(case: Difference) -> bool:
    def redelivered(facts: Facts) -> int:
        return sum(value is True for path, value in facts.items() if path[4:] == ("redelivered",))

    theirs, ours = redelivered(case.theirs), redelivered(case.ours)
    keeps_more = ours == theirs > 0 and _holds_more(case.ours, case.theirs)
    return _has_length_limit(case) and (ours > theirs or keeps_more)


def delivery_count_of_classic_queue(case: Difference, path: Path) -> bool:
    if path[-1] != "x-delivery-count" or not case.ours.get((*path[:4], "redelivered")):
        return False
    return path not in case.theirs or _has_header(case, "x-delivery-count")


def refused_with(text: str) -> Callable[[Difference], bool]:
    return lambda case: case.errors[1] == 406 and any(text in error for error in case.error_texts[1])


def isolated(case: Difference) -> bool:
    """A break uses the last attempt only of a message that was held alone."""
    has_cause = case.step.method == "connection.break" and bool(case.declared("x-delivery-limit"))
    return has_cause and _only_messages_differ(case)


def dead_letter_waits(case: Difference) -> bool:
    is_not_empty = case.errors == [None, 406] and bool(case.step.fields.get("if_empty"))
    has_effect = is_not_empty or _only_messages_differ(case)
    return _has_dead_letter_exchange(case) and _can_be_full(case) and has_effect


def dead_letter_is_kept(case: Difference) -> bool:
    """A letter that RabbitMQ has dropped keeps its queue from being empty, or arrives once it has a route."""
    is_not_empty = case.errors == [None, 406] and bool(case.step.fields.get("if_empty"))
    routing_methods = ("exchange.declare", "exchange.bind", "queue.bind", "queue.declare", "policy.set")
    gets_route = case.step.method in routing_methods
    arrives = gets_route and _only_messages_differ(case) and _holds_more(case.ours, case.theirs)
    return _has_dead_letter_exchange(case) and (is_not_empty or arrives)


def kept_dead_letter_is_deleted(case: Difference) -> bool:
    """A delete counts the letters that stay in the dead set since a policy has taken their exchange away."""
    policies = ["x-dead-letter-exchange" in step.arguments for step in case.steps("policy.set")]
    has_lost_exchange = any(policies) and not all(policies[policies.index(True) :])
    counts_more = all(
        path[1] == "queue.delete-ok" and case.ours.get(path, 0) > case.theirs.get(path, 0)
        for path in case.paths
    )
    return has_lost_exchange and counts_more


def condition_of_stream_delete(case: Difference) -> bool:
    is_conditional = bool(case.step.fields.get("if_empty") or case.step.fields.get("if_unused"))
    is_refused = case.step.method == "queue.delete" and case.errors == [None, 406]
    return is_refused and is_conditional and "stream" in case.declared("x-queue-type")


def dead_letters_in_other_order(case: Difference) -> bool:
    """Another message is in the place of a dead letter. The same one with other headers does not count."""

    def origin(facts: Facts, message: Path) -> object:
        return facts.get((*message, "properties", "headers", "x-last-death-queue"))

    def is_another(message: Path) -> bool:
        theirs, ours = origin(case.theirs, message), origin(case.ours, message)
        return theirs != ours or (ours is not None and (*message, "body") in case.paths)

    return _only_order_differs(case) and any(is_another(path[:4]) for path in case.paths)


def other_dead_letter_dropped(case: Difference) -> bool:
    """A publish and the dead letter that it displaces both reach a full queue, which drops the first."""
    limited = [
        step
        for step in case.steps("queue.declare")
        if "x-dead-letter-exchange" in step.arguments
        and any(name in step.arguments for name in _LENGTH_LIMITS)
    ]
    names = {step.fields["queue"] for step in limited}
    is_chained = any(step.arguments.get("x-dead-letter-routing-key") in names for step in limited)
    is_published = case.step.method == "basic.publish"
    return len(names) > 1 and is_chained and is_published and _only_messages_differ(case)


def death_headers(case: Difference, path: Path) -> bool:
    header = str(path[6]) if path[4:6] == ("properties", "headers") and len(path) > 6 else ""
    if header == "CC":
        return path not in case.ours and bool(case.declared("x-dead-letter-routing-key"))
    return "-death" in header and (_has_header(case, "x-death") or _has_header(case, "x-first-death-queue"))


def death_key_that_is_also_bcc(case: Difference, path: Path) -> bool:
    """RabbitMQ removes the first key that equals each `BCC` key, even the `x-dead-letter-routing-key`."""
    if path[6:7] != ("x-death",) or path[8:9] != ("routing-keys",):
        return False
    theirs, ours = (
        [key for each, key in facts.items() if each[:-1] == path[:9]] for facts in (case.theirs, case.ours)
    )
    lists = [step.properties.get("headers", {}).get("BCC") for step in case.program]
    is_bcc = any(key in keys for keys in lists if isinstance(keys, list) for key in ours)
    is_replaced = not theirs and len(ours) == 1 and ours[0] in case.declared("x-dead-letter-routing-key")
    return is_bcc and (is_replaced or Counter(theirs) == Counter(ours))


def other_choice(case: Difference) -> bool:
    """An exchange chose another of its destinations. If all of them keep messages, the totals must agree."""
    declares = case.steps("exchange.declare")
    choosing = {
        step.fields["exchange"] for step in declares if step.fields["type"].endswith(("-hash", "-random"))
    }
    destinations = defaultdict(set)
    for index, step in enumerate(case.steps("queue.bind") + case.steps("exchange.bind")):
        source = step.fields.get("source", step.fields.get("exchange"))
        destinations[source].add(step.fields.get("queue") or step.fields.get("destination") or index)
    if not any(len(destinations[name]) > 1 for name in choosing) or case.errors[0] != case.errors[1]:
        return False
    may_drop = _has_length_limit(case) or any(
        step.starts_timer or step.fields.get("queue") == "" for step in case.program
    )
    has_copies = case.steps("exchange.bind") or _has_header(case, "CC") or _has_header(case, "BCC")
    return bool(may_drop or has_copies) or _total(case.theirs) == _total(case.ours)


def hash_binding_remains(case: Difference) -> bool:
    """RabbitMQ takes a queue off the ring when one of its bindings is removed."""
    has_ring = any(step.fields["type"] == "x-consistent-hash" for step in case.steps("exchange.declare"))
    has_unbind = any(step.method.endswith(".unbind") for step in case.program)
    return has_ring and has_unbind and _only_messages_differ(case) and _total(case.ours) > _total(case.theirs)


def other_consumer(case: Difference) -> bool:
    """The same messages went to other consumers of the same priority."""
    tags = {path[2] for path in case.paths if path[1] == "deliver"}
    consumers = [step for step in case.steps("basic.consume") if step.fields["consumer_tag"] in tags]
    are_equal = len(consumers) > 1 and len(
        {(step.fields["queue"], repr(step.arguments.get("x-priority", 0))) for step in consumers}
    ) < len(consumers)
    is_single = any(
        step.arguments.get("x-single-active-consumer") is True
        # A quorum queue does not activate the consumer that has waited longest.
        and step.arguments.get("x-queue-type") != "quorum"
        and all(step.fields["queue"] == each.fields["queue"] for each in consumers)
        for step in case.steps("queue.declare")
    )
    return are_equal and not is_single and _bodies(case.theirs) == _bodies(case.ours)


def next_active_consumer_waits(case: Difference) -> bool:
    has_cause = True in case.declared("x-single-active-consumer") and bool(case.steps("basic.cancel"))
    return has_cause and _only_messages_differ(case) and _holds_more(case.ours, case.theirs)


def loosely_equal_header(case: Difference) -> bool:
    def is_loose(value: object) -> bool:
        return (
            value.kind in "fdTDx"
            if isinstance(value, Typed)
            else not repr(value).isascii() or "\\udc" in repr(value) or isinstance(value, list | dict)
        )

    tables = [step.arguments for step in case.program if step.method.endswith("bind")]
    tables += [step.properties.get("headers", {}) for step in case.program]
    has_cause = any(is_loose(table.get(name)) for table in tables for name in MATCHED_HEADERS)
    has_exchange = any(step.fields["type"] == "headers" for step in case.steps("exchange.declare"))
    return has_cause and has_exchange and _only_messages_differ(case)


def returned_reply(case: Difference, path: Path) -> bool:
    is_reply = any(step.fields.get("routing_key") == LAST_REPLY_TO for step in case.program)
    return path[1] == "return" and is_reply and case.ours.get((*path[:4], "body")) == "reply"


def refused_name(case: Difference) -> bool:
    step = case.step
    names = [step.fields.get(name) for name in _NAMES] + [
        step.arguments.get(name) for name in _NAME_ARGUMENTS
    ]
    is_odd = any(
        isinstance(name, str) and (len(name) > 255 or not name.isprintable() or name != name.strip())
        for name in names
    )
    keys = [step.fields.get("routing_key", "")]
    if keys == [LAST_REPLY_TO]:
        keys = [each.properties.get("reply_to", "") for each in case.program]
    return (case.errors[1] == 406 and is_odd) or (
        case.errors[1] == 501 and any("\udcff" in key for key in keys)
    )


def too_many_keys(case: Difference) -> bool:
    headers = [step.properties.get("headers", {}) for step in case.steps("basic.publish")]
    lists = [keys for each in headers for name in ("CC", "BCC") if isinstance(keys := each.get(name), list)]
    is_over = any(len(keys) > 64 or any(len(str(key)) > 255 for key in keys) for keys in lists)
    return case.errors == [None, 406] and case.step.method in ("basic.publish", "tx.commit") and is_over


def unbind_of_locked_queue(case: Difference) -> bool:
    return case.errors == [None, 405] and case.step.method == "queue.unbind"


def stale_count_of_stream(case: Difference, path: Path) -> bool:
    """RabbitMQ counts the messages of a stream every few seconds."""
    if path[-1] != "messages" or path not in case.theirs or case.theirs[path] > case.ours.get(path, -1):
        return False
    if path[0] == "queue":
        return path[1] in _streams(case)
    return path[1] == "queue.declare-ok" and case.ours.get((*path[:-1], "queue")) in _streams(case)


def converted_header_of_stream(case: Difference, path: Path) -> bool:
    """RabbitMQ drops tables and arrays, turns bytes into strings, and cuts a timestamp that overflows."""
    if path[4:5] != ("properties",) or not _is_from_stream(case.ours, path):
        return False
    ours = case.ours.get(path)
    if path[5:] == ("timestamp",):
        return isinstance(ours, int) and ours >= 2**64 // 1000
    is_nested = (len(path) > 7 or ours in ([], {})) and not str(path[6]).startswith(("x-", "CC"))
    return (is_nested and path not in case.theirs) or (isinstance(ours, Typed) and ours.kind == "x")


def chunks_of_stream(case: Difference) -> bool:
    """RabbitMQ delivers the rest of a chunk with `last` or a filter. A commit writes one with several."""
    selects = "last" in case.declared("x-stream-offset") or case.declared("x-stream-filter")
    has_chunks = case.steps("tx.commit") or _has_dead_letter_exchange(case)
    is_theirs_first = any(path[1] == "deliver" and _is_from_stream(case.theirs, path) for path in case.paths)
    return bool(selects and has_chunks) and is_theirs_first and _only_deliveries_differ(case)


def retention_of_stream(case: Difference) -> bool:
    is_limited = any(
        step.fields["queue"] in _streams(case) and step.arguments.get("x-max-length-bytes", 10**9) != 10**9
        for step in case.steps("queue.declare")
    )
    return is_limited and _only_messages_differ(case)


def _streams(case: Difference) -> set[str]:
    declares = case.steps("queue.declare")
    return {step.fields["queue"] for step in declares if step.arguments.get("x-queue-type") == "stream"}


def _is_from_stream(facts: Facts, path: Path) -> bool:
    return (*path[:4], "properties", "headers", "x-stream-offset") in facts


def _has_quorum_queue(case: Difference) -> bool:
    return "quorum" in case.declared("x-queue-type")


def _has_return(case: Difference) -> bool:
    is_nacked = any(step.fields.get("requeue") for step in case.steps("basic.nack"))
    return is_nacked or bool(case.steps("basic.recover"))


def _has_length_limit(case: Difference) -> bool:
    return any(map(case.declared, _LENGTH_LIMITS))


def _can_be_full(case: Difference) -> bool:
    rejects = any(str(overflow).startswith("reject-publish") for overflow in case.declared("x-overflow"))
    return rejects and _has_length_limit(case)


def _has_dead_letter_exchange(case: Difference) -> bool:
    return bool(case.declared("x-dead-letter-exchange"))


def _numbers(case: Difference, argument: str) -> list[Any]:
    return [value.value if isinstance(value, Typed) else value for value in case.declared(argument)]


def _has_header(case: Difference, name: str) -> bool:
    return any(name in step.properties.get("headers", {}) for step in case.program)


def _only_messages_differ(case: Difference) -> bool:
    return all(
        path[1] in ("deliver", "confirm", "return", "basic.get-empty") or path[-1] == "messages"
        for path in case.paths
    )


def _only_deliveries_differ(case: Difference) -> bool:
    return all(path[1] == "deliver" for path in case.paths)


def _only_order_differs(case: Difference) -> bool:
    return _only_deliveries_differ(case) and len(_bodies(case.theirs)) == len(_bodies(case.ours))


def _body(facts: Facts, path: Path) -> object:
    return facts.get((*path[:4], "body"))


def _ready(facts: Facts) -> dict[Path, int]:
    return {path: count for path, count in facts.items() if path[0] == "queue" and path[-1] == "messages"}


def _holds_more(one: Facts, other: Facts) -> bool:
    return any(count > other.get(path, 0) for path, count in _ready(one).items())


def _bodies(facts: Facts) -> list[Any]:
    return sorted(body for path, body in facts.items() if path[1] == "deliver" and path[4:] == ("body",))


def _total(facts: Facts) -> int:
    return sum(_ready(facts).values()) + len(_bodies(facts))
