"""Changes an `ElasticFleet` through the API's write functions, so that admission, history and undo guards apply."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from rmctl.api.http.access import audit
from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.operations.promotion import promote
from rmctl.api.http.operations.scaling import ScaleRequest, scale
from rmctl.api.http.operations.undo import result_of, undo_all
from rmctl.api.http.operations.undo_step import UndoRequest
from rmctl.api.http.operations.undo_watcher import settle
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources.writes import WriteResult, delete
from rmctl.api.http.services import Caller
from rmctl.api.http.undo_guarding import guard_batch
from rmctl.api.http.write_rules.references import EXPERIMENTS, References
from rmctl.controllers.admission.node_service import NODE_SERVICES
from rmctl.resources.canonical_json import Document
from rmctl.store.db import meta
from rmctl.store.specs import undo_guards
from tests.support.elastic_fleet import ElasticFleet, ref_of

CALLER = Caller("ana")


@dataclass
class ApiUser:
    fleet: ElasticFleet

    def apply(self, name: str, spec: Document, undo_within: float | None = None) -> WriteResult:
        """`undo_within` is the timeout of `--undo-on-failure`."""
        ref = ref_of(name)
        manifest = {"apiVersion": "rmctl/v1", "kind": ref.kind, "metadata": {"name": ref.name}, "spec": spec}

        def apply(tx: Any) -> WriteResult:
            (result,) = batch.apply(tx, [read(manifest)], WriteOptions("rmctl"))
            guard_batch(tx, CALLER, [(_recorded(tx, result).resource, result.outcome == "configured")], undo_within)
            return result

        return self._write(apply)

    def enable_node_services(self) -> None:
        self._write(lambda tx: meta.put(tx, EXPERIMENTS, [NODE_SERVICES]))

    def scale(self, name: str, entry: str, count: int) -> WriteResult:
        request, options = ScaleRequest(entry, count), WriteOptions("rmctl")
        return self._write(lambda tx: _recorded(tx, scale(tx, ref_of(name), request, options, References(tx))))

    def delete(self, name: str) -> None:
        self._write(lambda tx: delete(tx, ref_of(name), CALLER))

    def promote(self, name: str) -> None:
        self._write(lambda tx: promote(tx, ref_of(name), CALLER.name))

    def undo(self, name: str, to: int | None = None) -> Document:
        """Return the result for the last resource that was reverted."""
        requests, options = [UndoRequest(ref_of(name), to)], WriteOptions("rmctl")
        return self._write(lambda tx: result_of(*undo_all(tx, requests, options, CALLER)[-1]))

    def settle_guards(self) -> None:
        """Do one round of the server's undo watcher."""
        for guard in self._write(undo_guards.list_open):
            self._write(partial(settle, guard_id=guard.id, options=WriteOptions("rmctl")))

    def _write(self, work: Callable[[Any], Any]) -> Any:
        result = self.fleet.store.write(work)
        self.fleet.advance(1)
        return result


def _recorded(tx: Any, result: WriteResult) -> WriteResult:
    audit.record_write(tx, CALLER, result.resource, result.outcome, spec_changed=result.spec_changed)
    return result
