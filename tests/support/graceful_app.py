"""An ordinary aiohttp app, which waits for its open requests after SIGTERM, including WebSockets and event streams."""

import asyncio
import sys

from aiohttp import web

routes = web.RouteTableDef()


@routes.get("/")
async def index(_request):
    return web.Response(text="ok")


@routes.post("/{seconds}")
async def work(request):
    await asyncio.sleep(float(request.match_info["seconds"]))
    return web.Response(text="done")


@routes.get("/socket")
async def socket(request):
    response = web.WebSocketResponse()
    await response.prepare(request)
    async for message in response:
        await response.send_str(message.data)
    return response


@routes.get("/events")
async def events(request):
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    while True:
        await response.write(b"data: tick\n\n")
        await asyncio.sleep(0.5)


if __name__ == "__main__":
    app = web.Application()
    app.add_routes(routes)
    web.run_app(app, port=int(sys.argv[1]))
