"""The values that programs are made of. Each choice has usual values and odd ones: extreme, or wrong."""

from typing import Any, NamedTuple

from .program import REPLY_TO, RUN, SHORT_TTL_MS
from .wire import Typed


class Choice(NamedTuple):
    usual: list[Any]
    odd: list[Any]


QUEUES = [f"q{number}{RUN}" for number in range(3)]
EXCHANGES = [f"x{number}{RUN}" for number in range(3)]
# Its name is new in each run, so the bindings of concurrent programs do not name it.
OWN_HEADER = f"i{RUN}"
MATCHED_HEADERS = ("h", OWN_HEADER, "x-h")
BINARY = "\udcff\0\udc80"
VOID = Typed("V", b"")
HOUR_MS = 3_600_000
TEN_YEARS_MS = 315_360_000_000

ODD_NAMES = [
    f"{name}{RUN}" for name in ("missing", "amq.x", "ü/ %#*", " x", "a\tb", "a\nb", BINARY, "n" * 249)
]
KEY = Choice(
    ["a", "a", "b", "a.b"], ["", ".", "a.", ".a", "a..b", "*", "#", "ü", " ", "a\0", BINARY, "k" * 255]
)
PATTERN = Choice(
    ["a", "b", "#", "*", "a.*", "a.#", "#.b"], [*KEY.odd, "#.#", "*.*", "#.*", "a*", "a.#.b", "a.b.#"]
)
WEIGHT = Choice(["1", "2", "10"], ["0", "-1", "+1", "1.5", "", "a", "1000"])
EMPTY_KEY = Choice([""], ["a"])
EXCHANGE_TYPE = Choice(
    ["direct", "fanout", "topic", "headers"] * 3 + ["x-consistent-hash", "x-modulus-hash", "x-local-random"],
    ["", "Direct", "x-unknown"],
)

EVERY_TYPE = [
    *(True, False, 1, -(2**63), "1", "", BINARY, VOID, [], {}, [1, "a", [VOID]], {"k": {"k": 1}}),
    *(Typed(kind, 1) for kind in "bBsuIiT"),
    *(Typed("f", 1.5), Typed("d", 1.0), Typed("D", b"\2\0\0\0\x64")),
    *(Typed("x", "1"), Typed("x", BINARY), Typed("T", 2**64 - 1), Typed("i", 2**32 - 1)),
]
_WRONG = ["1", "", True, VOID, Typed("d", 1.0), Typed("T", 100_000), [], {}]
_NUMBERS = [-1, 0, 256, 1000, 2**31, 2**32, 2**63 - 1, *(Typed(kind, 2) for kind in "bBsuIi")]
_COUNTS = [*_NUMBERS, *_WRONG]
_SPANS = [-1, 0, 1, 2**32, TEN_YEARS_MS, TEN_YEARS_MS + 1, 2**63 - 1, Typed("I", HOUR_MS), *_WRONG]
_NOT_STRINGS = [1, True, VOID, [], Typed("x", "a")]
_EXCHANGE = Choice(EXCHANGES, ["", *ODD_NAMES, "n" * 256, *_NOT_STRINGS])

# Those of both types of queue, and those that programs give one type unless they are odd.
QUEUE_ARGUMENTS = {
    "x-message-ttl": Choice([0, SHORT_TTL_MS, HOUR_MS, HOUR_MS], _SPANS),
    "x-expires": Choice([HOUR_MS], _SPANS),
    "x-max-length": Choice([0, 1, 1, 2, 2, 3], _COUNTS),
    "x-max-length-bytes": Choice([100_000], _COUNTS),
    "x-overflow": Choice(["drop-head", "reject-publish", "reject-publish-dlx"], ["", "other", *_NOT_STRINGS]),
    "x-dead-letter-exchange": _EXCHANGE,
    "x-dead-letter-routing-key": Choice(KEY.usual, [*KEY.odd, "k" * 256, *_NOT_STRINGS]),
    "x-single-active-consumer": Choice([True, True, False], [1, 0, "true", VOID]),
    "x-consumer-timeout": Choice([HOUR_MS], [-1, 2**32, 2**63 - 1, *_WRONG[1:]]),
    "x-queue-leader-locator": Choice(["client-local", "balanced"], ["other", 1]),
    "x-unknown": Choice([1, "a"], [*EVERY_TYPE, "v" * 5000]),
}
CLASSIC_ARGUMENTS = {
    # RabbitMQ needs seconds to declare a queue with 255 priorities.
    "x-max-priority": Choice([1, 5, 12], _COUNTS),
    "x-queue-mode": Choice(["default", "lazy"], ["other", 1]),
    "x-queue-version": Choice([2], [1, 3, "2"]),
    "x-queue-master-locator": Choice(["min-masters"], ["other"]),
    "x-queue-type": Choice(
        ["classic"], ["quorum", "stream", "rabbit_classic_queue", "", "other", *_NOT_STRINGS]
    ),
}
QUORUM_ARGUMENTS = {
    "x-delivery-limit": Choice([0, 1, 2, -1], [-2, *_NUMBERS]),
    "x-dead-letter-strategy": Choice(["at-most-once"], ["at-least-once", "other", 1]),
    "x-quorum-initial-group-size": Choice([1, 3], [0, -1, "3"]),
    "x-max-in-memory-length": Choice([0, 10], [-1, "1"]),
}
EXCHANGE_ARGUMENTS = {
    "alternate-exchange": _EXCHANGE,
    "hash-header": Choice(["h"], ["", 1]),
    "hash-property": Choice(["message_id", "correlation_id", "timestamp"], ["other", 1]),
    "x-unknown": QUEUE_ARGUMENTS["x-unknown"],
}
QUEUE_POLICY = {
    "x-dead-letter-routing-key": KEY.usual,
    "x-max-length": [1, 2, 3],
}
_MATCHED = {name: Choice(["1", "2", 1], EVERY_TYPE) for name in MATCHED_HEADERS}
BINDING_ARGUMENTS = {
    "x-match": Choice(["all", "any", "all-with-x", "any-with-x"], ["", "other", *_NOT_STRINGS]),
    "x-first-death-reason": Choice(["rejected", "expired"], ["maxlen"]),
    **_MATCHED,
}
CONSUMER_ARGUMENTS = {
    "x-priority": Choice([-1, 1, 5], _COUNTS),
    "x-cancel-on-ha-failover": Choice([True], [1]),
    "x-consumer-timeout": QUEUE_ARGUMENTS["x-consumer-timeout"],
    "x-unknown": QUEUE_ARGUMENTS["x-unknown"],
}

_COPIES = Choice(
    [["a"], ["b", "a.b"], QUEUES[:1], QUEUES[1:]],
    [[], [1, "a"], [BINARY], ["a"] * 100, ["k" * 256], "a", VOID],
)
_DEATH = {
    "queue": QUEUES[0],
    "reason": "rejected",
    "count": 3,
    "exchange": "",
    "routing-keys": ["a"],
    "time": Typed("T", 1),
}
HEADERS = {
    **_MATCHED,
    "CC": _COPIES,
    "BCC": _COPIES,
    "other": Choice(EVERY_TYPE, ["v" * 70_000, "v" * 120_000]),
}
# More than a queue keeps in memory for a message.
MANY_HEADERS = {str(number): "" for number in range(50)}
ODD_HEADERS: dict[str, list[Any]] = {
    **{name: [1] for name in ("", BINARY, "n" * 255)},
    "x-death": [[_DEATH], [], "a", [1]],
    "x-delivery-count": [7, "a"],
    "x-first-death-queue": ["a"],
}
_TEXT = Choice(["a", "b"], ["", "ü", BINARY, "s" * 255])
PROPERTIES = {
    **dict.fromkeys(
        ("content_type", "content_encoding", "correlation_id", "message_id", "type", "app_id", "cluster_id"),
        _TEXT,
    ),
    "delivery_mode": Choice([1, 2], [0, 3, 255]),
    "priority": Choice([0, 1, 4, 5, 9], [10, 200, 255]),
    "reply_to": Choice(["a"], [*_TEXT.odd, REPLY_TO, f"{REPLY_TO}.x"]),
    "expiration": Choice(
        ["0", str(SHORT_TTL_MS), str(HOUR_MS)],
        ["", "-1", " 60000", "1.5", "a", str(2**32), str(TEN_YEARS_MS), str(TEN_YEARS_MS + 1)],
    ),
    "timestamp": Choice([1_700_000_000], [0, 2**63, 2**64 - 1]),
    "user_id": Choice(["guest"], ["", "other"]),
}
