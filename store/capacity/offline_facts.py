"""Reads the few facts about a database that are needed while no server is running on it.

`rmctl setup` sends this module to hosts whose release may not run, so it imports only the standard library.
"""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Database:
    store_id: str
    epoch: int = 0
    kinds: tuple[str, ...] = ()
    """The kinds that have resources."""
    nodes: tuple[str, ...] = ()
    """The nodes that are not cloud instances."""


@dataclass(frozen=True, kw_only=True)
class StoredNode:
    labels: dict[str, str]
    is_launched: bool = False
    """True for a cloud instance."""
    is_connected: bool = False


@dataclass(frozen=True, kw_only=True)
class StoredVolume:
    project: str
    name: str
    node: str
    is_persistent: bool = True
    backup_to: str | None = None
    last_backup: dict[str, Any] | None = None


@dataclass(frozen=True, kw_only=True)
class Roles:
    """What the fleet's nodes are for. The nodes that have been declared lost are left out."""

    nodes: dict[str, StoredNode] = field(default_factory=dict)
    edge: dict[str, Any] | None = None
    """The edge's spec."""
    entrances: tuple[str, ...] = ()
    """The routes' hosts and ports."""
    volumes: tuple[StoredVolume, ...] = ()
    """The volumes that have data, other than those for an image's `VOLUME`."""


def read_database(data: str) -> Database:
    """Raises ValueError if the database is damaged."""
    meta = dict(_select(data, "SELECT name, value FROM meta WHERE name IN ('store', 'epoch')"))
    nodes = _select(data, "SELECT name, spec FROM resources WHERE kind = 'node' ORDER BY name")
    return Database(
        store_id=meta.get("store", ""),
        epoch=int(meta.get("epoch", 0)),
        kinds=tuple(kind for (kind,) in _select(data, "SELECT DISTINCT kind FROM resources")),
        nodes=tuple(name for name, spec in nodes if not _is_launched(json.loads(spec))),
    )


def read_roles(data: str) -> Roles:
    """Raises ValueError if the database is damaged. It may have the schema of any release."""
    connected = {node for (node,) in _select(data, "SELECT node FROM node_facts WHERE connected")}
    nodes = {
        name: StoredNode(labels=labels, is_launched=_is_launched(spec), is_connected=name in connected)
        for _, name, labels, spec, status in _list_resources(data, "node")
        if not status.get("givenUp")
    }
    routes = (spec for _, _, _, spec, _ in _list_resources(data, "route"))
    volumes = (
        StoredVolume(
            project=project,
            name=name,
            node=copy["node"],
            is_persistent=bool(status.get("persistent") or spec.get("backup") or not spec.get("implicit")),
            backup_to=(spec.get("backup") or {}).get("to"),
            last_backup=status.get("lastBackup"),
        )
        for project, name, _, spec, status in _list_resources(data, "volume")
        for copy in status.get("copies", ())
        if copy["state"] == "current" and not status.get("imagePath")
    )
    return Roles(
        nodes=nodes,
        edge=next((spec for _, _, _, spec, _ in _list_resources(data, "edge")), None),
        entrances=tuple(sorted({spec.get("host") or spec["listen"] for spec in routes})),
        volumes=tuple(volumes),
    )


def _is_launched(spec: dict[str, Any]) -> bool:
    return bool(spec.get("provider", "agent") != "agent")


def _list_resources(data: str, kind: str) -> list[tuple[str, str, Any, Any, Any]]:
    query = "SELECT project, name, labels, spec, status FROM resources WHERE kind = ? ORDER BY project, name"
    return [
        (project, name, json.loads(labels), json.loads(spec), json.loads(status))
        for project, name, labels, spec, status in _select(data, query, kind)
    ]


def _select(data: str, query: str, *parameters: str) -> list[Any]:
    import sqlite3  # noqa: PLC0415  a node's Python may lack it

    path = Path(data, "state.db")
    try:
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as connection:
            return connection.execute(query, parameters).fetchall()
    except sqlite3.Error as error:
        raise ValueError(f"{path} cannot be read: {error}; see docs/upgrading.md#restore") from None
