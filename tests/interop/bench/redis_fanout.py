"""One publisher and ten subscribers on one node of `quorate dev`, and on redis-server.

Usage: redis_fanout.py QUORATE_PORT REDIS_PORT. Both must run.
The clients only count bytes, so the server sets the rate.
"""

import selectors
import socket
import sys
import time

SUBSCRIBERS = 10
SECONDS = 5
BODY = b"$100\r\n" + b"x" * 100 + b"\r\n"
PUBLISH = b"*3\r\n$7\r\nPUBLISH\r\n$1\r\nc\r\n" + BODY
MESSAGE = b"*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n" + BODY
REPLY = b":%d\r\n" % SUBSCRIBERS


def rate(port: int, window: int) -> float:
    """Publishes per second that have reached every subscriber, with `window` of them in flight."""
    publisher, *subscribers = (socket.create_connection(("127.0.0.1", port)) for _ in range(SUBSCRIBERS + 1))
    for subscriber in subscribers:
        subscriber.sendall(b"SUBSCRIBE c\r\n")
        subscriber.recv(100)
    selector = selectors.DefaultSelector()
    for connection in (publisher, *subscribers):
        selector.register(connection.fileno(), selectors.EVENT_READ, connection)
    buffer, count, began = bytearray(1 << 20), 0, time.monotonic()
    while time.monotonic() - began < SECONDS:
        publisher.sendall(PUBLISH * window)
        missing = window * (len(REPLY) + SUBSCRIBERS * len(MESSAGE))
        while missing:
            missing -= sum(key.data.recv_into(buffer) for key, _ in selector.select())
        count += window
    for connection in (publisher, *subscribers):
        connection.close()
    return count / (time.monotonic() - began)


if __name__ == "__main__":
    for window in (1, 100, 1000):
        quorate, redis = (rate(int(port), window) for port in sys.argv[1:3])
        print(f"{window:5} in flight: {quorate:9,.0f}/s against {redis:9,.0f}/s, ratio {quorate / redis:.2f}")
