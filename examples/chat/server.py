"""A chat server: it serves the page, and connects the page's WebSocket to the bus and to the history."""

import argparse
import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import aiohttp
import history
from aiohttp import web
from bus import TRANSPORTS, Bus

HERE = Path(__file__).parent
MESSAGE_BYTES_MAX = 8192


class Server:
    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self._pages: set[web.WebSocketResponse] = set()

    async def listen(self, _: web.Application) -> AsyncIterator[None]:
        tasks = asyncio.gather(history.declare(), self._bus.run(self._deliver))
        yield
        tasks.cancel()
        with suppress(asyncio.CancelledError):
            await tasks

    async def connect(self, request: web.Request) -> web.WebSocketResponse:
        if request.headers.get("Origin") != f"http://{request.host}":
            raise web.HTTPForbidden
        offset = request.query.get("from", "0")
        if not offset.isdecimal():
            raise web.HTTPBadRequest(text="from must be an offset")
        page = web.WebSocketResponse(max_msg_size=MESSAGE_BYTES_MAX, timeout=1)
        await page.prepare(request)
        self._pages.add(page)
        reader = asyncio.create_task(self._send_history(page, int(offset)))
        try:
            async for message in page:
                if message.type == aiohttp.WSMsgType.TEXT:
                    await self._bus.publish(message.data.encode())
        finally:
            self._pages.remove(page)
            reader.cancel()
        return page

    async def _deliver(self, body: bytes) -> None:
        for page in list(self._pages):
            with suppress(ConnectionError):
                await page.send_json({"body": body.decode(errors="replace")})

    async def _send_history(self, page: web.WebSocketResponse, start: int) -> None:
        """Sends what the page has missed, and then what the stream adds. The page shows each message once."""
        with suppress(ConnectionError):
            async for offset, body in history.read(start):
                await page.send_json({"body": body, "offset": offset})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--via", choices=TRANSPORTS, default="amqp")
    parser.add_argument("--port", type=int, default=8080)
    parser.add_argument("--node", type=int, default=0, help="the node to try first: 0, 1 or 2")
    options = parser.parse_args()

    async def index(_: web.Request) -> web.FileResponse:
        policy = "default-src 'self'"
        return web.FileResponse(HERE / "page" / "index.html", headers={"Content-Security-Policy": policy})

    server = Server(Bus(options.via, options.node))
    app = web.Application()
    app.cleanup_ctx.append(server.listen)
    app.add_routes([web.get("/", index), web.get("/ws", server.connect), web.static("/page", HERE / "page")])
    web.run_app(app, host="127.0.0.1", port=options.port, shutdown_timeout=1)


if __name__ == "__main__":
    main()
