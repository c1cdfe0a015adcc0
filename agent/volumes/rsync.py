"""Both ends of a move, in which the target's rsync pulls from a read-only rsync daemon on the source."""

from __future__ import annotations

from collections.abc import Mapping

import anyio

from rmctl.agent.errors import CopyBusy, root_cause
from rmctl.agent.streams.stream import Stream
from rmctl.agent.volumes.helper import Helper, OperationFailed, Write
from rmctl.api.stream_calls import AgentCall
from rmctl.resources import streams
from rmctl.resources.streams import Frame, StreamChannel, StreamError

SEND = r"""
printf '%s\n' 'log file = /dev/null' 'reverse lookup = no' '[volume]' 'path = /data/volume' 'uid = 0' 'gid = 0' \
    'use chroot = no' 'munge symlinks = no' 'numeric ids = yes' >/tmp/rsyncd.conf
rsync --server --daemon --config=/tmp/rsyncd.conf . >/io/out </io/in
"""
PULL = r"""
rsync -aHAXS --numeric-ids --delete --blocking-io --rsh="bash -c 'cat <&0 >/io/out & exec cat /io/in'" \
    --filter='-x security.selinux' --filter='-x system.*' "$@" source::volume/ /data/volume/
"""
"""A node with SELinux refuses to remove a label. Any `x` rule replaces rsync's own, which leaves `system.*` to `-A`."""
FILES_CHANGED = (23, 24)
"""The exit codes for files that changed or vanished, which a later pass corrects."""
UNAVAILABLE = 503


async def send(helper: Helper, stream: Stream) -> None:
    """The target decides whether the move has stalled, because either end may be idle while the other computes."""

    async def report_progress(_counters: Mapping[str, int]) -> None:
        await stream.send(b".", StreamChannel.ERROR)

    helper.may_idle, helper.on_progress = True, report_progress
    try:
        await helper.run("read the source", SEND, feed=stream.copy_input, output=stream.send)
    except OperationFailed as failure:
        if failure.status not in FILES_CHANGED:  # the target's rsync exits with these too
            raise


async def pull(helper: Helper, call: AgentCall, *, final: bool) -> None:
    """Run one pass. Only checksums reveal a write through `mmap`, or one in the same second as the previous pass.

    Raises Disconnected or CopyBusy if the pass should be repeated.
    """

    async def receive(write: Write) -> None:
        while True:
            message = await call.read()
            channel, data = streams.channel_of(message, streams.FROM_AGENT), message[streams.HEADER.size :]
            if channel is StreamChannel.OUTPUT:
                await write(data)
            elif channel is StreamChannel.ERROR:
                helper.note_progress()
            elif channel is StreamChannel.STATUS:
                if isinstance(status := streams.parse_status(data), StreamError):
                    raise (CopyBusy if status.code == UNAVAILABLE else OperationFailed)(
                        f"on the source node: {status.message}"
                    )
                return

    async def forward(data: bytes) -> None:
        await call.write(Frame(StreamChannel.INPUT, data).encode())

    try:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(call.ping, streams.PING_SECONDS)
            options = ["--checksum"] if final else []
            await helper.run("copy the volume", PULL, *options, feed=receive, output=forward)
            tasks.cancel_scope.cancel()
    except ExceptionGroup as group:
        error = root_cause(group)
        if final or not isinstance(error, OperationFailed) or error.status not in FILES_CHANGED:
            raise error from None
    await helper.run("flush the volume", "sync -f /data/volume")
