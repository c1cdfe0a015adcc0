"""The page of a job's log, and the text that it follows and downloads, from the API's own route."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote, urlencode

from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from rmctl.api.http import queries
from rmctl.api.http.pages.calls import Answer, Forwarded, call
from rmctl.api.http.pages.parts.output import Cleaner, mark
from rmctl.api.http.pages.render import HEADERS, HOME
from rmctl.api.http.problems import Problem
from rmctl.api.http.resources.endpoints import ROOT
from rmctl.api.http.summary import presenter_of
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref, people
from rmctl.resources.wire import to_wire
from rmctl.store import nodes, resources
from rmctl.store.db.transaction import Tx

SHOWN_BYTES = 128 * 1024
SHOWN_BYTES_OF_EACH = 8 * 1024
"""If the page shows all attempts."""
MOST_QUERY = 200


class Attempt(NamedTuple):
    number: int
    text: str


class Known(NamedTuple):
    """A job and its attempts, the newest first."""

    document: Document
    attempts: tuple[Attempt, ...]


class Log(NamedTuple):
    """`follow` is the address of the lines to come, empty if the page shows a part of the past."""

    name: str
    page: str
    sentence: str
    reason: str
    attempts: tuple[Attempt, ...]
    attempt: int | str
    query: str
    only: bool
    wrap: bool
    text: Markup
    matches: int
    truncated: bool
    follow: str
    download: str
    project: str
    timestamps: bool
    notice: str


def find(tx: Tx, ref: Ref) -> Known:
    """Raises NotFound."""
    job = resources.get(tx, ref)
    newest = sorted(nodes.list_instances(tx, uid=job.uid), key=lambda one: one.started_at or one.at, reverse=True)
    attempts: dict[int, Attempt] = {}
    for one in newest:
        attempts.setdefault(one.attempt, Attempt(one.attempt, f"{one.state} on {one.node}"))
    return Known(to_wire(job), tuple(attempts.values()))


async def read(request: Request, ref: Ref, known: Known, now: float) -> Log:
    """Raises a problem."""
    query = request.query_params
    attempt = "all" if query.get("attempt") == "all" else queries.number(query, "attempt") or 0
    searched = query.get("q", "")[:MOST_QUERY]
    chosen = {"attempt": str(attempt)} if attempt else {}
    stamped = _stamped(query)
    size = SHOWN_BYTES_OF_EACH if attempt == "all" else SHOWN_BYTES
    try:
        answer = await call(request, "GET", _path(ref), query={"tailBytes": str(size), **_selected(chosen), **stamped})
        notice = _notice(answer.headers)
    except Problem as problem:
        if problem.code != 404 or all(one.number != attempt for one in known.attempts):
            raise
        answer, notice = Answer({}, b"", None), f"There is no output of attempt {attempt}."
    only = queries.flag(query, "only")
    found = mark(Cleaner().clean(answer.content, last=True), searched, only=only)
    page, project = f"{HOME}/job/{quote(ref.name)}", {"project": ref.project} if ref.project != "default" else {}
    presenter = presenter_of(known.document, now)
    return Log(
        people(ref.name),
        f"{page}{_query(project)}",
        presenter.sentence(),
        presenter.ready.reason,
        known.attempts,
        attempt,
        searched,
        only,
        queries.flag(query, "wrap"),
        found.text,
        found.matches,
        "rmctl-log-truncated" in answer.headers,
        "" if searched or attempt else f"{page}/log/text{_query({**project, **stamped, 'follow': '1'})}",
        f"{page}/log/text{_query({**project, **chosen})}",
        ref.project,
        bool(stamped),
        notice,
    )


def _notice(headers: Mapping[str, str]) -> str:
    """Why the output is not all that was asked for; empty if it is."""
    if silent := headers.get("rmctl-log-stored"):
        return f"No answer from {silent}. These are the last lines that the server has, of the newest attempt."
    if silent := headers.get("rmctl-log-missing"):
        return f"No answer from {silent}. The output there is missing."
    return ""


def _selected(query: Mapping[str, str]) -> dict[str, str]:
    """The attempt in the address of a page, as the API takes it."""
    return {"all": "1"} if query.get("attempt") == "all" else {"attempt": query.get("attempt", "")}


def _stamped(query: Mapping[str, str]) -> dict[str, str]:
    return {"timestamps": "1"} if queries.flag(query, "timestamps") else {}


def _query(fields: Mapping[str, str]) -> str:
    return f"?{urlencode(fields)}" if fields else ""


def _path(ref: Ref) -> str:
    return f"{ROOT}/namespaces/{quote(ref.project)}/jobs/{quote(ref.name)}/log"


def text(request: Request, ref: Ref) -> Response:
    """The lines to come, without escape sequences, or the whole output as a file, exactly as it was written."""
    query = request.query_params
    if queries.flag(query, "follow"):
        return Followed(
            request, _path(ref), {"follow": "true", "tailBytes": str(SHOWN_BYTES), **_stamped(query)}, HEADERS
        )
    name = f"{ref.name}.{query['attempt']}.log" if query.get("attempt", "").isdigit() else f"{ref.name}.log"
    headers = {**HEADERS, "Content-Disposition": f'attachment; filename="{quote(name)}"'}
    return Forwarded(request, _path(ref), _selected(query), headers)


class Followed(Forwarded):
    """Begins with the last lines, so that none is missing between them and those to come."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        cleaner = Cleaner()

        async def send_clean(message: Message) -> None:
            if message["type"] == "http.response.body":
                more = bool(message.get("more_body"))
                text = cleaner.clean(message.get("body", b""), last=not more)
                message = {**message, "body": text.encode()}
            await send(message)

        await super().__call__(scope, receive, send_clean)
