"""The methods of `ctx` that read and write other resources."""

from __future__ import annotations

import builtins
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from rmctl.controllers.definitions.sdk.effects import Ask
from rmctl.controllers.definitions.sdk.inspection import Inspection
from rmctl.resources.canonical_json import Document, canonical


@dataclass(frozen=True)
class Object:
    """Another resource. `spec` and `status` are JSON, as in `rmctl get -o json`."""

    kind: str
    name: str
    labels: Mapping[str, str]
    spec: Document
    status: Document
    ready: bool
    """Never true for an earlier spec, or while the resource is stopped, stalled or being deleted."""
    deleting: bool
    owned: bool
    """Whether it is a child of the resource that is being reconciled."""


CHANGING_FIELDS = ("labels", "spec", "status", "ready", "deleting", "owned")
"""What `own` may return differently once the child has been written, or has a new status."""


@dataclass(frozen=True)
class OwnerTraits:
    """What the server must know about the definition to write its children."""

    dropped_fields: tuple[str, ...] = ()
    """The paths of the stored spec's fields that the definition's model does not have."""


class RelatedResources:
    """A change to anything that was read triggers a reconcile. Writes are stored together with the result.

    These methods are never awaited. They raise ValueError for an invalid argument.
    """

    def __init__(self, ask: Ask, traits: OwnerTraits, inspection: Inspection) -> None:
        self._ask = ask
        self._inspection = inspection
        if traits != OwnerTraits():
            self._call("traits", **asdict(traits))

    def get(self, kind: str, name: str) -> Object | None:
        """Return a resource of this project, a node or a pool, or None if it does not exist."""
        fields = self._call("get", kind=kind, name=name)
        return None if fields is None else Object(**fields)

    def list(self, kind: str, labels: Mapping[str, str] | None = None) -> builtins.list[Object]:
        """Return the resources that have all of these labels, ordered by name."""
        return [Object(**fields) for fields in self._call("list", kind=kind, labels=labels or {})]

    def secret(self, name: str, key: str) -> str | None:
        """Return a value from one of this project's secrets, or None if it is not set."""
        value: str | None = self._call("secret", name=name, key=key)
        return value

    def secret_keys(self, name: str) -> builtins.list[str]:
        """Return the sorted names of a secret's keys, or an empty list if it does not exist."""
        keys: builtins.list[str] = self._call("secret_keys", name=name)
        return keys

    def own(
        self,
        kind: str,
        name: str,
        spec: Mapping[str, Any],
        *,
        labels: Mapping[str, str] | None = None,
        annotations: Mapping[str, str] | None = None,
        force: bool = False,
        essential: bool = True,
    ) -> Object:
        """Create or update a child, and return it. For the kind `secret`, `spec` maps keys to values.

        A released resource is adopted. `force` adopts any other resource that has no owner, and reverts people's edits,
        but never an undo or another controller's write. A child that is not `essential` need not be ready for its owner
        to be.
        """
        options = {"labels": labels or {}, "annotations": annotations or {}, "force": force, "essential": essential}
        derive_ready = self._inspection.derive_ready
        response = self._request("own", kind=kind, name=name, spec=spec, with_owner_labels=derive_ready, **options)
        if not derive_ready and "load" not in response:
            return Object(**response["value"])
        return self._inspection.watch(Object, response["value"], CHANGING_FIELDS, response.get("load"))

    def prune(self, kind: str, *, with_data: bool = False, keep: Sequence[str] = ()) -> None:
        """Delete the children of this kind that this reconcile does not `own`.

        Without `with_data`, a reconcile that would remove a volume from such a child is refused. Volumes, secrets and
        children with the annotation `rmctl/keep` are released instead. The secrets that this reconcile does `own` lose
        the keys that it no longer sets.

        The children named in `keep` are released too, without a write that could restart them or cancel an undo.
        """
        self._call("prune", kind=kind, with_data=with_data, keep=keep)

    def cause(self, text: str) -> None:
        """Label this reconcile's writes in `rmctl history` and in the audit log, for example with a commit."""
        self._call("cause", text=text)

    def scale(self, entry: str, count: int) -> None:
        """Like `rmctl scale`. `entry` is `BUNDLE/JOB`, or `BUNDLE` if it has only one entry."""
        self._call("scale", entry=entry, count=count)

    def restart(self, bundle: str) -> None:
        """Like `rmctl restart`. Every reconcile that calls this restarts it, so record the cause in the status."""
        self._call("restart", bundle=bundle)

    def _call(self, method: str, **arguments: Any) -> Any:
        return self._request(method, **arguments)["value"]

    def _request(self, method: str, **arguments: Any) -> Document:
        request = {name: dict(value) if isinstance(value, Mapping) else value for name, value in arguments.items()}
        try:
            request = json.loads(canonical(request))
        except ValueError as error:
            raise ValueError(f"ctx.{method}: the arguments must be JSON values: {error}") from None
        response = self._ask({"related": {"method": method, **request}})
        if "error" in response:
            raise ValueError(f"ctx.{method}: {response['error']}")
        return response
