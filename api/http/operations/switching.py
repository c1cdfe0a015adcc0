"""`POST …/bundles/NAME/switch`: asks a bundle to make one of its replicas the active one."""

from __future__ import annotations

from functools import partial

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.access.roles import action_paths
from rmctl.api.http.problems import bad_request, conflict
from rmctl.api.http.resources.endpoints import RouteGroup, requested_ref, write_options
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.failover import Role, SwitchRequest
from rmctl.resources.kinds.job import Job
from rmctl.resources.model import Bool, Frozen, updated
from rmctl.resources.names import Ref
from rmctl.resources.status.endings import ENDED_PHASES
from rmctl.resources.validation import parse
from rmctl.store import pauses, queue, resources
from rmctl.store.db.transaction import Tx


class Switch(Frozen):
    to: Role
    force: Bool = False


class SwitchRoutes(RouteGroup):
    """The route behind `rmctl switch`."""

    def routes(self) -> list[Route]:
        return [Route(path, self.switch, methods=["POST"]) for path in action_paths("switch")]

    async def switch(self, request: Request) -> Response:
        ref, by = requested_ref(request), messages.caller(request).name
        body = await messages.document(request, partial(parse, Switch))
        wanted = SwitchRequest(role=body.to, force=body.force, by=by)
        write = partial(request_switch, ref=ref, request=wanted)
        return messages.json_response(await self._threads.write(write, dry_run=write_options(request).dry_run))


def request_switch(tx: Tx, ref: Ref, request: SwitchRequest) -> Document:
    """Store the request in the status, so that it makes no generation. The bundle's next reconcile carries it out."""
    bundle = resources.get(tx, ref)
    if not isinstance(bundle, Bundle) or bundle.spec.replica_count == 1:
        raise bad_request(f"{ref} cannot be switched: only a bundle with a resiliencePolicy has two replicas")
    active = bundle.status.active
    is_idle = bundle.deleting or pauses.PAUSED in bundle.annotations
    if active is None or is_idle or bundle.status.observed_generation != bundle.generation:
        raise conflict(ref, "is paused, is being deleted, or has not been reconciled yet", hint=command("why", ref))
    is_new = request.role != active.role
    problem = active.standby_problem or _find_idleness(tx, bundle, request.role)
    if is_new and problem and not request.force:
        message = f"the {request.role} replica cannot serve: {problem}"
        raise conflict(ref, message, hint=f"{command('why', ref)}, or use --force")
    if is_new or active.request is not None:
        resources.replace_status(tx, bundle, updated(bundle.status, active=updated(active, request=request)))
        queue.enqueue(tx, ref)
        audit.record(tx, ref, bundle.uid, f"requested a switch to the {request.role} replica", by=request.by)
    outcome = "requested" if is_new else "unchanged"
    return {"kind": ref.kind, "name": ref.name, "project": ref.project, "outcome": outcome}


def _find_idleness(tx: Tx, bundle: Bundle, role: str) -> str | None:
    """A replica in which nothing should be running lacks no job, so it has no `standbyProblem`."""
    jobs = [job for job in resources.children(tx, bundle.uid) if isinstance(job, Job) and job.spec.role == role]
    if all(job.status.ended or job.status.phase in (*ENDED_PHASES, "dormant") for job in jobs):
        return "its jobs have ended or been stopped"
    return None
