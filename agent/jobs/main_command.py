"""Runs an interactive job's own command for the client that attaches to it."""

from __future__ import annotations

from rmctl.agent.jobs.environment import fill
from rmctl.agent.jobs.exec import run_command
from rmctl.agent.jobs.streams import Stream
from rmctl.resources.streams import Exec, Exit, StreamError


async def execute(stream: Stream, request: Exec) -> Exit:
    """Run the requested command. With `main`, run the job's command instead, at most once, and then end the job."""
    if not request.main:
        return await run_command(stream, request)
    instance = stream.running()
    attachment, command = instance.attachment, instance.request.command
    if attachment is None or attachment.is_used or not command:
        raise StreamError(409, "Conflict", "the job has no command that is waiting for a client")
    if instance.request.referenced_secrets:
        command = tuple(fill(text, instance.target.references, "command") for text in command)
    if not instance.request.image and instance.request.working_dir != ".":  # an exec starts in the job's directory
        command = ("/bin/sh", "-c", 'cd "./$0" && exec "$@"', instance.request.working_dir, *command)
    try:
        try:
            await attachment.begin()
        except OSError as error:
            raise StreamError(507, "InsufficientStorage", f"cannot record the start: {error.strerror}") from None
        await instance.await_container()
        status = await run_command(stream, request._replace(command=command))
        await attachment.record_exit(status.code, status.signal)
        return status
    finally:
        attachment.end()
