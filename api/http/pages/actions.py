"""The actions of the pages: which a caller is offered, the question that each asks first, and its call of the API."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import quote

from starlette.requests import Request

from rmctl.api.http import roles
from rmctl.api.http.envelope import printable
from rmctl.api.http.pages.calls import MERGE_PATCH, call
from rmctl.api.http.pages.render import HOME, address
from rmctl.api.http.problems import bad_request
from rmctl.api.http.resources.endpoints import ROOT
from rmctl.api.http.services import Caller
from rmctl.api.http.summary import condition, counted, runs_stopped
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import people, shown
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.registry import stored_kind
from rmctl.store.pauses import PAUSED

MANAGER = "rmctl-verbs"
"""The field manager of the command line, whose changes these are like."""
NOT_PAUSED = ("job", "node")
"""A job is paused with its bundle; a node is cordoned instead."""
DRY_RUN = {"dryRun": "All"}
TYPE_NAME_FROM = 10
"""Deleting a bundle with so many jobs asks for its name."""
MOST_LISTED = 50
Form = Mapping[str, str]


class Offer(NamedTuple):
    """A button: its text, and the address of the question."""

    title: str
    href: str


class Field(NamedTuple):
    """A field of a question. `sort` is text, tick or the words to choose from, separated by commas."""

    name: str
    title: str
    sort: str = "text"
    required: bool = False


class Question(NamedTuple):
    """The result of an action, from a dry run. `rows` are the resources concerned and what becomes of each."""

    sentence: str
    rows: tuple[tuple[str, str], ...] = ()
    warnings: tuple[str, ...] = ()
    fields: tuple[Field, ...] = ()


class Target(NamedTuple):
    """The resource of an action as it is now, and the jobs that belong to it."""

    document: Document
    jobs: tuple[str, ...]
    now: float
    stopped: frozenset[str] = frozenset()
    """The jobs of a bundle that wait for `rmctl start`."""

    @property
    def kind(self) -> str:
        return str(self.document["kind"])

    @property
    def name(self) -> str:
        return str(self.document["metadata"]["name"])

    @property
    def project(self) -> str:
        return str(self.document["metadata"].get("namespace") or "")

    @property
    def page(self) -> str:
        """The address of its page. Runs and the server are no resources."""
        own = {"run": f"{HOME}/runs/{quote(self.name)}", "server": HOME}
        return own.get(self.kind) or address(self.kind, self.name, self.project)

    @property
    def title(self) -> str:
        if self.kind == "server":
            return "the server"
        return shown(self.kind, str(self.document["metadata"].get("key") or self.name))

    @property
    def path(self) -> str:
        """Of the API."""
        inside = f"/namespaces/{quote(self.project)}" if self.project else ""
        return f"{ROOT}{inside}/{stored_kind(self.kind).plural}/{quote(self.name)}"

    def field(self, part: str, name: str) -> object:
        return (self.document.get(part) or {}).get(name)


Ask = Callable[[Request, Target], Awaitable[Question]]
Do = Callable[[Request, Target, Form], Awaitable[str]]


@dataclass(frozen=True)
class Action:
    """`fits` says for which resources it is offered, `do` returns what was done and how to take it back."""

    title: str
    role: str
    fits: Callable[[Target], bool]
    ask: Ask
    do: Do


async def patch(request: Request, target: Target, body: Document, *, dry_run: bool = False) -> tuple[str, ...]:
    """Changes the resource as the commands do, and returns the warnings."""
    query = {"fieldManager": MANAGER, **(DRY_RUN if dry_run else {})}
    answer = await call(request, "PATCH", target.path, body, query=query, media=MERGE_PATCH)
    return answer.warnings


async def _ask_restart(request: Request, target: Target) -> Question:
    warnings = await patch(request, target, _restarted(target), dry_run=True)
    if target.kind == "job":
        return Question("Its process is stopped and started again, maybe on another node.", (), warnings)
    active = [job for job in target.jobs if job not in target.stopped]
    rows = _listed(active, "is stopped and started again")
    rows += _listed(sorted(target.stopped), "is not started until somebody starts it")
    return Question(f"{counted(len(active), 'job is', 'jobs are')} restarted.", rows, warnings)


def _listed(jobs: Sequence[str], fate: str) -> tuple[tuple[str, str], ...]:
    rows = [(job, fate) for job in jobs[:MOST_LISTED]]
    more = len(jobs) - len(rows)
    return (*rows, (f"{more} more", fate)) if more else tuple(rows)


def _restarted(target: Target) -> Document:
    return {"spec": {"restartedAt": rfc3339(target.now)}}


async def _restart(request: Request, target: Target, _form: Form) -> str:
    await patch(request, target, _restarted(target))
    return f"{target.title} is being restarted."


async def _ask_stop(request: Request, target: Target) -> Question:
    warnings = await patch(request, target, {"spec": {"active": False}}, dry_run=True)
    sentence = "It is not started again until somebody starts it. Its process runs on until it exits."
    return Question(sentence, (), warnings, (Field("now", "Also stop the process now", "tick"),))


async def _stop(request: Request, target: Target, form: Form) -> str:
    once = _restarted(target)["spec"] if form.get("now") else {}
    await patch(request, target, {"spec": {"active": False, **once}})
    runs_on = not once and target.field("status", "phase") == "running"
    result = "runs on until it exits, and is not started again" if runs_on else "is stopped"
    return f"{target.title} {result}. To take it back: `rmctl start {people(target.name)}`."


async def _ask_stop_now(request: Request, target: Target) -> Question:
    warnings = await patch(request, target, _restarted(target), dry_run=True)
    return Question("Its process is stopped now, and not started again until somebody starts it.", (), warnings)


async def _stop_now(request: Request, target: Target, _form: Form) -> str:
    return await _stop(request, target, {"now": "1"})


async def _ask_start(request: Request, target: Target) -> Question:
    warnings = await patch(request, target, {"spec": {"active": True}}, dry_run=True)
    return Question("It gets a place and is started, now and whenever it exits.", (), warnings)


async def _start(request: Request, target: Target, _form: Form) -> str:
    await patch(request, target, {"spec": {"active": True}})
    return f"{target.title} is started. To take it back: `rmctl stop {people(target.name)}`."


async def _ask_cordon(request: Request, target: Target) -> Question:
    warnings = await patch(request, target, {"spec": {"cordoned": True}}, dry_run=True)
    sentence = f"It takes no new jobs. {counted(len(target.jobs), 'job runs', 'jobs run')} there and will stay."
    return Question(sentence, (), warnings, (Field("reason", "Reason, which others see"),))


async def _cordon(request: Request, target: Target, form: Form) -> str:
    await patch(request, target, {"spec": {"cordoned": True, "cordonReason": form.get("reason") or None}})
    return f"{target.title} is cordoned. To take it back: `rmctl uncordon {target.name}`."


async def _ask_uncordon(request: Request, target: Target) -> Question:
    answer = await call(request, "POST", f"{ROOT}/nodes/uncordon", {"nodes": [target.name]}, query=DRY_RUN)
    rows = tuple((str(job["job"]), str(job["message"])) for item in answer.body["items"] for job in item["jobs"])
    return Question("It takes new jobs again. A drain of the node is cancelled.", rows, answer.warnings)


async def _uncordon(request: Request, target: Target, _form: Form) -> str:
    await call(request, "POST", f"{ROOT}/nodes/uncordon", {"nodes": [target.name]})
    return f"{target.title} takes new jobs again. To take it back: `rmctl cordon {target.name}`."


async def _ask_drain(request: Request, target: Target) -> Question:
    answer = await call(request, "POST", f"{ROOT}/nodes/drain", {"nodes": [target.name]}, query=DRY_RUN)
    jobs = answer.body["jobs"]
    stuck = sum(not job.get("fits") for job in jobs)
    sentence = f"It takes no new jobs, and {counted(len(jobs), 'job moves', 'jobs move')} to other nodes."
    if stuck:
        sentence += f" {counted(stuck, 'job has', 'jobs have')} no other place now, and must wait here for one."
    if target.field("spec", "provider") not in (None, "agent"):
        sentence += " Its machine is terminated once it is empty."
    fields = (
        Field("reason", "Reason, which others see"),
        Field("timeout", "Give up after", "30 minutes,1 hour,4 hours"),
    )
    return Question(sentence, tuple(map(_fate, jobs[:MOST_LISTED])), answer.warnings, fields)


def _fate(job: Document) -> tuple[str, str]:
    """A job of a drain preview and what becomes of it, in the words of `rmctl drain --dry-run`."""
    fate = f"moves to {job['target']}" if job["target"] else job["reason"] if job["fits"] else "stays"
    more = job["reason"] if job["target"] or not job["fits"] else ""
    return str(job["job"]), ": ".join(str(part) for part in (fate, more, job["warning"]) if part)


MINUTES = {"30 minutes": 30, "1 hour": 60, "4 hours": 240}


async def _drain(request: Request, target: Target, form: Form) -> str:
    minutes = MINUTES.get(form.get("timeout", ""))
    if minutes is None:
        raise bad_request(f'timeout: expected one of {", ".join(MINUTES)}, got "{printable(form.get("timeout", ""))}"')
    body: Document = {"nodes": [target.name], "timeoutMs": minutes * 60_000}
    if form.get("reason"):
        body["reason"] = form["reason"]
    await call(request, "POST", f"{ROOT}/nodes/drain", body)
    return f"{target.title} is being drained. To take it back: `rmctl uncordon {target.name}`."


async def _ask_pause(request: Request, target: Target) -> Question:
    warnings = await patch(request, target, _paused("x"), dry_run=True)
    sentence = "It is not reconciled until it is resumed. Running jobs keep running; those that exit stay down."
    return Question(sentence, (), warnings, (Field("reason", "Reason, which others see", required=True),))


def _paused(reason: str | None) -> Document:
    return {"metadata": {"annotations": {PAUSED: reason}}}


async def _pause(request: Request, target: Target, form: Form) -> str:
    await patch(request, target, _paused(form.get("reason", "")))
    return f"{target.title} is paused. To take it back: `rmctl resume {target.title}`."


async def _ask_resume(request: Request, target: Target) -> Question:
    warnings = await patch(request, target, _paused(None), dry_run=True)
    return Question("It is reconciled again, from its present state.", (), warnings)


async def _resume(request: Request, target: Target, _form: Form) -> str:
    await patch(request, target, _paused(None))
    return f"{target.title} is resumed."


async def _ask_reconcile(_request: Request, _target: Target) -> Question:
    return Question("It is reconciled now. The server does so by itself; this only skips the wait.")


async def _reconcile(request: Request, target: Target, _form: Form) -> str:
    await call(request, "POST", f"{target.path}/reconcile", {})
    return f"{target.title} is being reconciled."


async def _ask_delete(request: Request, target: Target) -> Question:
    answer = await call(request, "DELETE", target.path, query=DRY_RUN)
    jobs = len(target.jobs)
    sentence = f"{counted(jobs, 'job ends', 'jobs end')} with it." if jobs else "Nothing else ends with it."
    name = Field("name", f"Type {target.name} to confirm", required=True)
    return Question(sentence, _listed(target.jobs, "ends"), answer.warnings, (name,) if jobs >= TYPE_NAME_FROM else ())


async def _delete(request: Request, target: Target, form: Form) -> str:
    if len(target.jobs) >= TYPE_NAME_FROM and form.get("name") != target.name:
        raise bad_request(f'name: expected {target.name}, got "{printable(form.get("name", ""))}"')
    metadata = target.document["metadata"]
    conditions = {"uid": metadata["uid"], "resourceVersion": metadata["resourceVersion"]}
    await call(request, "DELETE", target.path, {"preconditions": conditions})
    return f"{target.title} is being deleted. To take it back within a day: `rmctl undo {target.title}`."


async def _ask_migrate(request: Request, target: Target) -> Question:
    warnings = await _create_migration(request, target, {}, DRY_RUN)
    sentence = f"It moves from {target.field('status', 'node')} to another node, and stays if none has room."
    fields = (Field("node", "New node, or empty for the best one"), Field("reason", "Reason, which others see"))
    return Question(sentence, (), warnings, fields)


async def _migrate(request: Request, target: Target, form: Form) -> str:
    await _create_migration(request, target, form, {})
    return (
        f"{target.title} is being moved. To take it back: `rmctl migration abort {people(target.name)} --reason WHY`."
    )


async def _create_migration(request: Request, target: Target, form: Form, query: Mapping[str, str]) -> tuple[str, ...]:
    asked = {"job": people(target.name), "targetNodeId": form.get("node"), "reason": form.get("reason")}
    spec = {name: value for name, value in asked.items() if value}
    body = {"apiVersion": "rmctl/v1", "kind": "migration", "metadata": {"name": secrets.token_hex(4)}, "spec": spec}
    path = f"{ROOT}/namespaces/{quote(target.project)}/migrations"
    return (await call(request, "POST", path, body, query={"fieldManager": MANAGER, **query})).warnings


async def _ask_abort(_request: Request, target: Target) -> Question:
    sentence = f"The move ends, and job/{target.field('spec', 'job')} stays on its node."
    return Question(sentence, fields=(Field("reason", "Reason, which others see", required=True),))


async def _abort(request: Request, target: Target, form: Form) -> str:
    await patch(request, target, {"spec": {"abort": {"reason": form.get("reason")}}})
    return f"{target.title} is being aborted."


def _is_movable(target: Target) -> bool:
    runs = target.kind == "job" and _is_active(target) and target.field("status", "phase") == "running"
    return runs and not target.field("status", "migration") and not target.field("spec", "nodeService")


def _is_abortable(target: Target) -> bool:
    return target.kind == "migration" and condition(target.document, "Abortable").get("status") == "True"


def _is_active(target: Target) -> bool:
    active = target.field("spec", "active")
    return target.field("spec", "startMode") != "manual" if active is None else bool(active)


def _is_restartable(target: Target) -> bool:
    return target.kind == "bundle" or (target.kind == "job" and _is_active(target))


def _is_paused(target: Target) -> bool:
    return PAUSED in (target.document["metadata"].get("annotations") or {})


def _is_closed(target: Target) -> bool:
    blocks = target.field("status", "noSchedule")
    reasons = {str(one.get("reason", "")).lower() for one in blocks} if isinstance(blocks, list) else set()
    return bool(target.field("spec", "cordoned")) or DRAINING in reasons


ACTIONS: Mapping[str, Action] = {
    "restart": Action("Restart", "operator", _is_restartable, _ask_restart, _restart),
    "stop": Action("Stop", "operator", lambda it: it.kind == "job" and _is_active(it), _ask_stop, _stop),
    "stop-now": Action("Stop", "operator", lambda it: runs_stopped(it.document), _ask_stop_now, _stop_now),
    "start": Action("Start", "operator", lambda it: it.kind == "job" and not _is_active(it), _ask_start, _start),
    "migrate": Action("Migrate", "operator", _is_movable, _ask_migrate, _migrate),
    "abort": Action("Abort", "operator", _is_abortable, _ask_abort, _abort),
    "cordon": Action("Cordon", "operator", lambda it: it.kind == "node" and not _is_closed(it), _ask_cordon, _cordon),
    "uncordon": Action(
        "Uncordon", "operator", lambda it: it.kind == "node" and _is_closed(it), _ask_uncordon, _uncordon
    ),
    "drain": Action("Drain", "operator", lambda it: it.kind == "node", _ask_drain, _drain),
    "pause": Action(
        "Pause", "operator", lambda it: it.kind not in NOT_PAUSED and not _is_paused(it), _ask_pause, _pause
    ),
    "resume": Action("Resume", "operator", _is_paused, _ask_resume, _resume),
    "reconcile": Action("Reconcile", "operator", lambda _it: True, _ask_reconcile, _reconcile),
    "delete": Action("Delete", "operator", lambda it: it.kind == "bundle", _ask_delete, _delete),
}


def offered(caller: Caller, target: Target, actions: Mapping[str, Action] = ACTIONS) -> tuple[Offer, ...]:
    """The actions that the role of the caller allows on a resource in its present state."""
    if (target.document["metadata"].get("deletionTimestamp")) is not None:
        return ()
    page, mark, query = target.page.partition("?")
    return tuple(
        Offer(action.title, f"{page}/{name}{mark}{query}")
        for name, action in actions.items()
        if allows(caller, action) and action.fits(target)
    )


def allows(caller: Caller, action: Action) -> bool:
    return roles.allows(caller, roles.Permission(action.role, action.title.lower()))
