"""Sends the `lab` profile's requests through the API's guard and write functions, without HTTP."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rmctl.api.http.access import guard, personal, projects, roles
from rmctl.api.http.operations import batch
from rmctl.api.http.operations.job_control import control_as
from rmctl.api.http.problems import Denied, Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import patches, writes
from rmctl.api.http.services import MEMBER, Caller
from rmctl.api.http.write_rules.references import References
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job_fields.control import Control
from rmctl.resources.names import Ref
from rmctl.resources.registry import BY_NAME
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

if TYPE_CHECKING:
    from tests.simulation.world import World

OWNERS = {"user--ana": "ana", "user--ben": "ben"}
"""The account of each personal project."""
SHARED = "shared"
OPERATOR = Caller("olga", "operator", has_personal_projects=True)
CALLERS = {
    **{p: Caller(name, MEMBER, frozenset({p}), has_personal_projects=True) for p, name in OWNERS.items()},
    SHARED: OPERATOR,
}
"""Who submits each project's work."""
RESOURCE = f"{roles.ROOT}/namespaces/{{project}}/{{plural}}/{{name}}"


def apply_document(tx: Tx, caller: Caller, document: Document) -> Any:
    """Run `POST /apply`, and return the stored resource."""
    submissions = batch.read_submissions([document])
    projects.check_refs(caller, [submission.ref for submission in submissions])
    return batch.apply(tx, submissions, WriteOptions("rmctl", caller=caller, force=True), audited=caller)[0].resource


class LabApi:
    """A request is sent once, so it may be refused or lost."""

    def __init__(self, world: World) -> None:
        self._world = world

    def apply(self, caller: Caller, kind: str, metadata: Document, spec: Document) -> None:
        document = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": metadata, "spec": spec}
        self._send("apply", lambda tx: apply_document(tx, caller, document))

    def patch(self, caller: Caller, ref: Ref, spec: Document) -> None:
        def write(tx: Tx) -> None:
            _authorize(caller, RESOURCE, "PATCH", ref)
            patch = patches.read_patch(patches.STRATEGIC, {"spec": spec}, BY_NAME[ref.kind])
            writes.change(tx, ref, patch, WriteOptions("rmctl-verbs", caller=caller), References(tx))

        self._send("patch", write)

    def delete(self, caller: Caller, ref: Ref) -> None:
        def write(tx: Tx) -> None:
            _authorize(caller, RESOURCE, "DELETE", ref)
            writes.delete(tx, ref, caller)

        self._send("delete", write)

    def control(self, caller: Caller, ref: Ref, **fields: Any) -> None:
        request = Control(**fields)

        def write(tx: Tx) -> None:
            _authorize(caller, f"{RESOURCE}/control", "POST", ref)
            if request.action == "signal":
                personal.check_owner(caller, ref.project, "send signals")
            before = resources.find(tx, ref)
            is_new = control_as(tx, ref, request, caller)[0]["outcome"] == "requested"
            if is_new and request.action == "requeue" and caller.is_member and _has_completed_alone(before):
                assert resources.get(tx, ref).spec.priority <= 0, f"{ref} is run again with its granted priority"
            if self._world.disk.rejects_commits:  # the caller gets an error, so nothing was promised
                return
            self._world.counts[f"{request.action}s carried out"] += is_new
            for laws in self._world.feature_laws:
                laws.controlled(tx, ref, request, is_new=is_new)

        self._send(request.action, write)

    def _send(self, verb: str, write: Callable[[Tx], object]) -> None:
        def attempt(tx: Tx) -> None:
            try:
                tx.attempt(write)
            except Denied:
                self._world.counts[f"{verb} denied"] += 1
            except Problem as problem:
                self._world.counts[f"{verb} {problem.reason}"] += 1
            else:
                self._world.counts[f"{verb} accepted"] += 1

        self._world.client.write(attempt)


def _has_completed_alone(job: Any) -> bool:
    """The other members of a gang may still be running."""
    return job.status.phase == "completed" and not job.spec.gang_size


def _authorize(caller: Caller, route: str, method: str, ref: Ref) -> None:
    path = {"project": ref.project, "plural": BY_NAME[ref.kind].plural, "name": ref.name}
    guard.authorize(caller, roles.permission_for(route, method), path, {})
