"""Serializes the commands and stream requests for a volume's copies."""

from __future__ import annotations

from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.copies import ref_to_wire
from rmctl.controllers.providers.volume_commands import BackUp, CopyCommand, FillCopy, RemoveCopy, SetCopy, VolumeStream
from rmctl.resources.records.copies import Access


def copy_command_to_wire(command: CopyCommand) -> wire.CopyCommand:
    message = wire.CopyCommand(copy=ref_to_wire(command.request.copy), repository=_repository(command.access))
    match command.request:
        case FillCopy(snapshot=snapshot, source=source, final=final, size_bytes=size):
            message.fill.CopyFrom(wire.FillCopy(snapshot=snapshot, pull=bool(source), final=final, size_bytes=size))
        case SetCopy(state=state):
            message.set.state = state
        case BackUp() as request:
            fields = {name: value for name, value in vars(request).items() if name not in ("copy", "repository")}
            message.back_up.CopyFrom(wire.BackUp(**fields))
        case RemoveCopy(only_if=only_if):
            message.remove.CopyFrom(wire.RemoveCopy(only_if=only_if))
    return message


def volume_stream_to_wire(request: VolumeStream) -> wire.VolumeStream:
    copy, repository = ref_to_wire(request.copy), _repository(request.access)
    return wire.VolumeStream(action=request.action, copy=copy, snapshot=request.snapshot, repository=repository)


def _repository(access: Access | None) -> wire.Repository | None:
    return None if access is None else wire.Repository(url=access.url, secrets=access.secrets)
