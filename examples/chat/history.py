"""The history: a stream that is bound to the channel, read as server-sent events."""

import asyncio
import itertools
import json
from collections.abc import AsyncIterator

import aiohttp
from bus import CHANNEL, NODES

STREAM = "chat"
SETTINGS = {"type": "stream", "max_age_ms": 7 * 24 * 3600 * 1000}
# A node sends a heartbeat every 15 seconds.
TIMEOUT = aiohttp.ClientTimeout(sock_connect=5, sock_read=30)


def api(node: int) -> aiohttp.ClientSession:
    url = f"http://127.0.0.1:{node + 7}/api/v1/"
    return aiohttp.ClientSession(url, timeout=TIMEOUT, raise_for_status=True)


async def declare() -> None:
    for node in itertools.cycle(NODES):
        try:
            async with api(node) as session:
                await session.put(f"queues/{STREAM}", json=SETTINGS)
                await session.post(
                    "exchanges/amq.pubsub/bind", json={"queue": STREAM, "routing_key": CHANNEL}
                )
                return
        except aiohttp.ClientError as error:
            print(f"the stream is not declared yet: {error}", flush=True)
            await asyncio.sleep(0.5)


async def read(offset: int) -> AsyncIterator[tuple[int, str]]:
    """The offsets and bodies from this offset on, without end. Any node can continue at an offset."""
    for node in itertools.cycle(NODES):
        try:
            async with api(node) as session:
                events = await session.get(f"queues/{STREAM}/read", params={"from": offset, "name": "page"})
                async for line in events.content:
                    # The other events have no body.
                    if line.startswith(b"data:") and "body" in (message := json.loads(line[5:])):
                        offset = message["offset"] + 1
                        yield message["offset"], message["body"]
        except aiohttp.ClientError as error:
            print(f"trying the next node: {error}", flush=True)
        await asyncio.sleep(0.5)
