"""Three ways to the same channel. Each reaches the subscribers of the other two."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import aio_pika
import redis.asyncio
import zmq.asyncio

CHANNEL = "chat"
# The client ports of the nodes of `quorate dev`. Its other ports are at fixed distances from them.
NODES = (7400, 7410, 7420)

# A function that publishes, and the messages that arrive.
Link = tuple[Callable[[bytes], Awaitable[object]], AsyncIterator[bytes]]


@asynccontextmanager
async def via_amqp(node: int) -> AsyncIterator[Link]:
    async with await aio_pika.connect(f"amqp://127.0.0.1:{node + 3}") as connection:
        channel = await connection.channel(publisher_confirms=False)
        exchange = await channel.get_exchange("amq.pubsub")
        queue = await channel.declare_queue(exclusive=True)
        await queue.bind(exchange, CHANNEL)
        async with queue.iterator(no_ack=True) as messages:
            bodies = (message.body async for message in messages)
            yield (lambda body: exchange.publish(aio_pika.Message(body), CHANNEL, mandatory=False)), bodies


@asynccontextmanager
async def via_redis(node: int) -> AsyncIterator[Link]:
    async with redis.asyncio.Redis(host="127.0.0.1", port=node + 4) as client, client.pubsub() as pubsub:
        await pubsub.subscribe(CHANNEL)
        bodies = (message["data"] async for message in pubsub.listen() if message["type"] == "message")
        yield (lambda body: client.publish(CHANNEL, body)), bodies


@asynccontextmanager
async def via_zeromq(_: int) -> AsyncIterator[Link]:
    """A socket does not report a failed node, so both connect to all nodes, and messages come repeatedly."""
    context = zmq.asyncio.Context.instance()
    with context.socket(zmq.PUB) as publisher, context.socket(zmq.SUB) as subscriber:
        for node in NODES:
            publisher.connect(f"tcp://127.0.0.1:{node + 5}")
            subscriber.connect(f"tcp://127.0.0.1:{node + 6}")
        subscriber.subscribe(CHANNEL)

        async def bodies() -> AsyncIterator[bytes]:
            while True:
                yield (await subscriber.recv_multipart())[-1]

        yield (lambda body: publisher.send_multipart([CHANNEL.encode(), body])), bodies()


TRANSPORTS: dict[str, Callable[[int], AbstractAsyncContextManager[Link]]] = {
    "amqp": via_amqp,
    "redis": via_redis,
    "zeromq": via_zeromq,
}


class Bus:
    """Moves to the next node when its own fails. The page repeats what is lost meanwhile."""

    def __init__(self, transport: str, node: int) -> None:
        self._connect = TRANSPORTS[transport]
        self._node = node
        self._publish: Callable[[bytes], Awaitable[object]] | None = None

    async def run(self, deliver: Callable[[bytes], Awaitable[None]]) -> None:
        while True:
            try:
                async with self._connect(NODES[self._node % len(NODES)]) as (self._publish, bodies):
                    async for body in bodies:
                        await deliver(body)
            except Exception as error:
                print(f"the bus has failed: {error!r}", flush=True)
            self._publish = None
            self._node += 1
            await asyncio.sleep(0.5)

    async def publish(self, body: bytes) -> None:
        try:
            if self._publish:
                await self._publish(body)
        except Exception as error:
            print(f"a message was not published: {error!r}", flush=True)
