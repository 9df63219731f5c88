"""The history: a durable queue keeps what is said on the channel, and this service moves it into SQLite."""

import argparse
import asyncio
import itertools
import sqlite3
from collections.abc import AsyncIterator

import aiohttp
from aiohttp import web
from bus import CHANNEL, NODES

QUEUE = "chat.history"


async def consume(database: sqlite3.Connection, node: int) -> None:
    api = f"http://127.0.0.1:{node + 7}/api/v1/"
    async with aiohttp.ClientSession(api, raise_for_status=True) as session:
        await session.put(f"queues/{QUEUE}", json={"lease_ms": 5000})
        await session.post("exchanges/amq.pubsub/bind", json={"queue": QUEUE, "routing_key": CHANNEL})
        while True:
            answer = await session.post(f"queues/{QUEUE}/lease", json={"max": 100, "wait_ms": 20_000})
            if deliveries := (await answer.json())["deliveries"]:
                # A message may come twice. Its body has an id, so equal bodies are the same message.
                bodies = [(delivery.get("body"),) for delivery in deliveries]
                with database:
                    database.executemany("INSERT OR IGNORE INTO messages (body) VALUES (?)", bodies)
                await session.post("ack", json={"tokens": [delivery["token"] for delivery in deliveries]})


async def consume_from_any_node(database: sqlite3.Connection) -> None:
    for node in itertools.cycle(NODES):
        try:
            await consume(database, node)
        except aiohttp.ClientError as error:
            print(f"trying the next node: {error}", flush=True)
            await asyncio.sleep(0.5)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", default="chat.sqlite")
    database = sqlite3.connect(parser.parse_args().database)
    database.execute(
        "CREATE TABLE IF NOT EXISTS messages (number INTEGER PRIMARY KEY, body TEXT NOT NULL UNIQUE)"
    )

    async def run(_: web.Application) -> AsyncIterator[None]:
        task = asyncio.create_task(consume_from_any_node(database))
        yield
        task.cancel()

    async def messages(request: web.Request) -> web.Response:
        query = "SELECT number, body FROM messages WHERE number > ? ORDER BY number LIMIT 1000"
        return web.json_response(database.execute(query, [request.query.get("after", 0)]).fetchall())

    app = web.Application()
    app.cleanup_ctx.append(run)
    app.add_routes([web.get("/messages", messages)])
    web.run_app(app, host="127.0.0.1", port=8090)


if __name__ == "__main__":
    main()
