"""The agents' port sends the server's wheel as one message."""

from __future__ import annotations

import asyncio
import ssl

from grpc import aio

from rmctl.api.agents.release_downloads import ReleaseDownloads
from rmctl.api.agents.service import MAX_MESSAGE_BYTES, OPTIONS
from rmctl.resources.installation import RELEASE_SERVICE


def test_the_wheel_may_be_larger_than_any_message_to_an_agent(tmp_path, monkeypatch) -> None:
    wheel = bytes(4 * MAX_MESSAGE_BYTES)
    downloads = ReleaseDownloads(None, ssl.DER_cert_to_PEM_cert(b"ca").encode(), str, lambda: wheel)
    monkeypatch.setattr(downloads, "_is_booting", lambda _node, _token: True)
    address = f"unix:{tmp_path}/s"

    async def download() -> bytes:
        server = aio.server(handlers=[downloads.handler()], options=OPTIONS)
        server.add_insecure_port(address)
        await server.start()
        try:
            async with aio.insecure_channel(address, [("grpc.max_receive_message_length", -1)]) as channel:
                return await channel.unary_unary(f"/{RELEASE_SERVICE}/Wheel")(b"")
        finally:
            await server.stop(None)

    assert len(asyncio.run(download())) == len(wheel)
