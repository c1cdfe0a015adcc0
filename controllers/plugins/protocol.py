"""The requests sent to the plugin process, and validation of its responses."""

from __future__ import annotations

import copyreg
import pickle
import socket
import struct
from collections.abc import Mapping, Sequence
from io import BytesIO
from types import MappingProxyType
from typing import Any, NamedTuple

from rmctl.controllers.definitions.ipc.channel import MalformedMessage
from rmctl.placement.amounts import SCALE
from rmctl.placement.node import NodeView
from rmctl.placement.plugins.interface import Plugin
from rmctl.placement.plugins.sandbox import sanitize_message
from rmctl.placement.request import Request
from rmctl.resources.canonical_json import Document

SIZE = struct.Struct(">I")
Rule = tuple[str, str]
"""A rule's kind (filter, scorer, picker or admit) and name. For admit, the name is the plugin id."""


class NodeResponse(NamedTuple):
    """The result for one node: either the rejecting rule and its reason, or each scorer's score from 0 to SCALE."""

    refused: str | None
    reason: str = ""
    scores: Mapping[str, int] = {}


def parse_node_response(response: Document) -> NodeResponse:
    """Parse the response for a node. Raises MalformedMessage if it is invalid."""
    match response:
        case {"refused": str(name), "why": str(reason)}:
            return NodeResponse(name, sanitize_message(reason))
        case {"scores": dict(scores)} if all(type(score) is int and 0 <= score <= SCALE for score in scores.values()):
            return NodeResponse(None, scores=scores)
        case _:
            raise MalformedMessage("an invalid response for a node")


def parse_picks(response: Document) -> list[str] | None:
    """Parse a picker's response. None means that it picked nothing valid. Raises MalformedMessage."""
    match response:
        case {"picks": list(ids)} if all(isinstance(device_id, str) for device_id in ids):
            return ids
        case {"picks": None}:
            return None
        case _:
            raise MalformedMessage("invalid picks")


def parse_admission(response: Document) -> str | None:
    """Return the rejection reason, or None if the request is admitted. Raises MalformedMessage."""
    match response:
        case {"said": None}:
            return None
        case {"said": str(reason)}:
            return sanitize_message(reason)
        case _:
            raise MalformedMessage("an invalid admission response")


class Plan(NamedTuple):
    """The placement request that subsequent queries refer to, and the suspended rules."""

    request: Request
    suspended: frozenset[Rule]


class AskAboutNode(NamedTuple):
    """Run all filters and scorers on a node."""

    node: NodeView


class Pick(NamedTuple):
    kind: str
    node: NodeView
    eligible: tuple[str, ...]
    wanted: int


class Admit(NamedTuple):
    plugin: str


Query = AskAboutNode | Pick | Admit
QueryMessage = tuple[Plan | None, Query]
"""The plan is sent only when it has changed."""


def pack_query(message: QueryMessage) -> bytes:
    """Serialize a query with a length prefix. Read-only mappings arrive as plain dictionaries."""
    body = BytesIO()
    pickler = pickle.Pickler(body, pickle.HIGHEST_PROTOCOL)
    pickler.dispatch_table = _TABLE
    pickler.dump(message)
    return SIZE.pack(body.tell()) + body.getvalue()


def read(sock: socket.socket) -> QueryMessage | None:
    """Read the next query. Returns None if the server has closed the connection."""
    header = _read_exactly(sock, SIZE.size)
    body = None if header is None else _read_exactly(sock, SIZE.unpack(header)[0])
    return None if body is None else pickle.loads(body)  # noqa: S301  only the server writes to this socket


def describe_plugins(plugins: Sequence[Plugin]) -> list[Document]:
    return [
        {
            "id": plugin.id,
            "filters": list(plugin.filters),
            "scorers": [[scorer.id, float(scorer.weight)] for scorer in plugin.scorers],
            "pickers": list(plugin.pickers),
            "admit": plugin.admit is not None,
        }
        for plugin in plugins
    ]


def rules_of(listing: Sequence[Document]) -> tuple[Rule, ...]:
    """Return the rules in the order that both processes use to number them."""
    rules: list[Rule] = []
    for plugin in listing:
        rules += [("filter", name) for name in plugin["filters"]]
        rules += [("scorer", name) for name, _ in plugin["scorers"]]
        rules += [("picker", name) for name in plugin["pickers"]]
        rules += [("admit", plugin["id"])] if plugin["admit"] else []
    return tuple(dict.fromkeys(rules))


def _read_exactly(sock: socket.socket, size: int) -> bytes | None:
    buffer = bytearray()
    while len(buffer) < size:
        chunk = sock.recv(size - len(buffer))
        if not chunk:
            return None
        buffer += chunk
    return bytes(buffer)


def _reduce_mapping_proxy(view: MappingProxyType[Any, Any]) -> tuple[Any, ...]:
    return dict, (view.copy(),)


_TABLE = {**copyreg.dispatch_table, MappingProxyType: _reduce_mapping_proxy}
