"""Action routes: `GET` shows a confirmation page; `POST` calls the API and redirects back to the resource."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from rmctl.api.http import messages
from rmctl.api.http.envelope import printable
from rmctl.api.http.pages import forms, render
from rmctl.api.http.pages.actions import Action, Confirmation, Form, FormField
from rmctl.api.http.pages.forms import CHANGED, FormSigner, TokenBinding, viewer_id
from rmctl.api.http.pages.frame import read_frame
from rmctl.api.http.pages.target import ActionTarget
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Threads, around_writes
from rmctl.store.db.transaction import Tx

HEADERS = {**render.HEADERS, "Referrer-Policy": "same-origin"}
"""Overrides the no-referrer policy, under which browsers omit the Origin header when submitting a form."""


class ConfirmationPage(NamedTuple):
    """The data for a confirmation page.

    `refused` is the reason the previous submission was rejected. Without a `token`, the page has no form.
    """

    title: str
    heading: str
    name: str
    project: str
    path: str
    back: str
    token: str
    question: Confirmation
    refused: str


class ActionHandler:
    """Runs actions on behalf of callers whose role permits them."""

    def __init__(self, services: Services, threads: Threads) -> None:
        self._index = services.status_index
        self._services = services
        self._threads = threads
        self.forms = FormSigner(threads, services.token)

    async def handle(
        self, request: Request, read: Callable[[Tx], ActionTarget], actions: Mapping[str, Action]
    ) -> Response:
        """Show the confirmation page, or run the action on POST. Raises a problem if the action is unavailable."""
        action = actions.get(request.path_params["action"])
        target = await self._threads.read(read)
        if action is None:
            raise _unavailable(target)
        if request.method != "POST":
            return await self._confirm(request, action, target)
        form = await forms.read(request)
        try:
            await self._check_form(request, action, target, form)
            with around_writes(partial(_write_if_unchanged, read, action, target)):
                message = await action.run(request, target, form)
        except Problem as problem:
            return await self._confirm(request, action, await self._threads.read(read), problem.message)
        separator = "&" if "?" in target.page else "?"
        sealed = await self.forms.seal_message(viewer_id(request), message)
        return RedirectResponse(f"{target.page}{separator}done={sealed}", 303, HEADERS)

    async def _check_form(self, request: Request, action: Action, target: ActionTarget, form: Form) -> None:
        """Spend the form's token, which proves that the preview was of this version. Raises a problem."""
        if rejection := await self.forms.consume(
            form.get("token", ""), _purpose(request, target), self._services.now()
        ):
            raise Problem(409, "Conflict", rejection)
        if not action.applies_to(target):
            raise Problem(409, "Conflict", CHANGED)
        if action.needs_name(target) and form.get("name") != target.display_name:
            raise bad_request(f'name: expected {target.display_name}, got "{printable(form.get("name", ""))}"')

    async def _confirm(self, request: Request, action: Action, target: ActionTarget, rejection: str = "") -> Response:
        if action.applies_to(target):
            question = await _ask(request, action, target)
            token = await self.forms.issue(_purpose(request, target), self._services.now())
        elif rejection:
            question, token = Confirmation("This action is no longer available."), ""
        else:
            raise _unavailable(target)
        heading = (action.question or f"{action.title} {{}}?").format(target.title)
        path = _path_and_query(request)
        ask = ConfirmationPage(
            action.title, heading, target.title, target.project, path, target.page, token, question, rejection
        )
        caller = messages.caller(request)
        frame = await self._threads.read(
            lambda tx: read_frame(tx, self._index.read(tx).within(caller.projects), caller)
        )
        frame |= {"server": self._services.server, "caller": caller, "is_live": False}
        return render.plain_response(render.render("ask", ask=ask, **frame), 409 if rejection else 200, HEADERS)


def _write_if_unchanged(
    read: Callable[[Tx], ActionTarget], action: Action, previewed: ActionTarget, write: Callable[[Tx], object], tx: Tx
) -> object:
    """Check the target again in the action's own transaction, so that no other write can come between the two."""
    target = read(tx)
    if target.version != previewed.version or not action.applies_to(target):
        raise Problem(409, "Conflict", CHANGED)
    return write(tx)


async def _ask(request: Request, action: Action, target: ActionTarget) -> Confirmation:
    question = await action.confirm(request, target)
    if not action.needs_name(target):
        return question
    name = FormField("name", f"Type {target.display_name} to confirm", required=True)
    return question._replace(fields=(*question.fields, name))


def _unavailable(target: ActionTarget) -> Problem:
    return Problem(404, "NotFound", f"{target.title}: this action is not currently available")


def _purpose(request: Request, target: ActionTarget) -> TokenBinding:
    return TokenBinding(viewer_id(request), _path_and_query(request), target.version)


def _path_and_query(request: Request) -> str:
    return request.url.path + (f"?{request.url.query}" if request.url.query else "")
