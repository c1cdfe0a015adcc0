"""The routes of the actions: `GET` asks, `POST` acts by the API's own route, and leads back to the resource."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from rmctl.api.http import messages
from rmctl.api.http.pages import forms, render
from rmctl.api.http.pages.actions import ACTIONS, Action, Question, Target
from rmctl.api.http.pages.forms import Forms, Purpose, reader_of
from rmctl.api.http.pages.frame import read_frame
from rmctl.api.http.presentation import show
from rmctl.api.http.problems import Problem
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Threads
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, people
from rmctl.resources.records.messages import scoped
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

HEADERS = {**render.HEADERS, "Referrer-Policy": "same-origin"}
"""Browsers send no Origin with the form of a page that allows no referrer."""


class Ask(NamedTuple):
    """A question as its page shows it. `refused` says why the form was not accepted."""

    title: str
    name: str
    path: str
    back: str
    token: str
    question: Question
    refused: str


class Acting:
    """Runs actions for callers whose role allows them."""

    def __init__(self, services: Services, threads: Threads) -> None:
        self._index = services.status_index
        self._services = services
        self._threads = threads
        self.forms = Forms(threads, services.token)

    async def answer(
        self, request: Request, read: Callable[[Tx], Target], actions: Mapping[str, Action] = ACTIONS
    ) -> Response:
        """Raises a problem."""
        action = actions.get(request.path_params["action"])
        target = await self._threads.read(read)
        if action is None or not action.fits(target):
            raise Problem(404, "NotFound", f"{target.title}: there is no such action now")
        if request.method != "POST":
            return await self._ask(request, action, target)
        form = await forms.read(request)
        now, reader = self._services.now(), reader_of(request)
        refused = await self.forms.spend(form.get("token", ""), _purpose(request, target), now)
        if refused:
            return await self._ask(request, action, target, refused)
        try:
            done = scoped(await action.do(request, target, form), target.project)
        except Problem as problem:
            return await self._ask(request, action, target, problem.message)
        mark = "&" if "?" in target.page else "?"
        sealed = await self.forms.seal_message(reader, done)
        return RedirectResponse(f"{target.page}{mark}done={sealed}", 303, HEADERS)

    async def _ask(self, request: Request, action: Action, target: Target, refused: str = "") -> Response:
        question = await action.ask(request, target)
        token = await self.forms.issue(_purpose(request, target), self._services.now())
        path = request.url.path + (f"?{request.url.query}" if request.url.query else "")
        ask = Ask(action.title, target.title, path, target.page, token, question, refused)
        caller = messages.caller(request)
        frame = await self._threads.read(lambda tx: read_frame(tx, self._index.read(tx).within(caller.projects)))
        frame |= {"server": self._services.server, "caller": caller, "is_live": False}
        return render.plain_response(render.render("ask", ask=ask, **frame), 409 if refused else 200, HEADERS)


def _purpose(request: Request, target: Target) -> Purpose:
    metadata: Document = target.document["metadata"]
    return Purpose(reader_of(request), request.url.path, metadata["uid"], metadata["resourceVersion"])


def read_target(tx: Tx, ref: Ref) -> Target:
    """Raises NotFound."""
    resource = resources.get(tx, ref)
    owned = [child for child in resources.children(tx, resource.uid) if isinstance(child, Job)]
    stopped = frozenset(people(job.name) for job in owned if not job.spec.active)
    if ref.kind == "node":
        jobs = {claim.owner.name for claim in ledger.list_allocations(tx, node=ref.name) if claim.owner.kind == "job"}
    else:
        jobs = {job.name for job in owned}
    return Target(show(tx, resource), tuple(sorted(map(people, jobs))), tx.now, stopped)
