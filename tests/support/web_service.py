"""A service on aiohttp's server, to put behind a gateway."""

import asyncio
from contextlib import asynccontextmanager

from aiohttp import WSMsgType, web


class WebService:
    """Echoes the messages of a WebSocket, and describes any other request in JSON."""

    def __init__(self):
        self.url = ""
        self.health = 200
        self.handshakes = []
        self.close_codes = asyncio.Queue()

    async def handle(self, request):
        if request.path == "/healthz":
            return web.Response(status=self.health)
        socket = web.WebSocketResponse(protocols=["chat"], max_msg_size=0)
        if not socket.can_prepare(request):
            seen = {"url": self.url, "target": request.raw_path, "headers": dict(request.headers)}
            return web.json_response(seen, status=int(request.query.get("status", 200)))
        self.handshakes.append(request.headers)
        await socket.prepare(request)
        while (message := await socket.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
            if message.data == "bye":
                await socket.close(code=4000)
            else:
                await (socket.send_str if message.type is WSMsgType.TEXT else socket.send_bytes)(message.data)
        self.close_codes.put_nowait(message.data)
        return socket


@asynccontextmanager
async def web_service(tls=None):
    service = WebService()
    runner = web.ServerRunner(web.Server(service.handle), shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
    service.url = f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
    try:
        yield service
    finally:
        await runner.cleanup()
