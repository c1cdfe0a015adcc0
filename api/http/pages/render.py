"""Rendering of the pages: templates that escape every value, links, tags and security headers."""

from __future__ import annotations

import functools
import gzip
import hashlib
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from jinja2 import Environment, FileSystemLoader, StrictUndefined, pass_context
from markupsafe import Markup, escape
from starlette.responses import Response

from rmctl.api.http import roles
from rmctl.resources.durations import format_age
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.messages import scoped
from rmctl.resources.registry import BY_NAME, kind_named, kind_of_plural

FOLDER = Path(__file__).parent
POLICY = (
    "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
)
HEADERS = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
STATIC = {"style.css": "text/css", "live.js": "text/javascript", "icon.svg": "image/svg+xml"}
HOME = "/ui"
PLACES = (
    ("", "Overview"),
    ("jobs", "Jobs"),
    ("fleet", "Fleet"),
    ("moves", "Moves"),
    ("runs", "Runs"),
    ("cost", "Cost"),
    ("kinds", "Kinds"),
)
"""The navigation: the last part of each address, and its title."""
AGES = re.compile(r"(<time [^>]*data-age>)[^<]*")
LEAST_COMPRESSED = 1024


def render(name: str, **values: Any) -> str:
    frame = {
        "places": PLACES,
        "place": None,
        "is_live": True,
        "pause": "",
        "has_cost": False,
        "held_pools": (),
        "caller": None,
        "offered": (),
        "done": "",
        "now": 0.0,
    }
    return _templates().get_template(f"{name}.html").render(**{**frame, **values})


def tag_of(text: str) -> str:
    """The ETag of a page. Ages do not count: the script in the page counts them on."""
    still = AGES.sub(r"\1", text)
    return f'W/"{hashlib.sha256(still.encode()).hexdigest()[:24]}"'


def response(text: str, asked: Mapping[str, str], status: int = 200) -> Response:
    """The page, or an answer without a body if the reader has the same one. `asked` are the headers of the request."""
    if status != 200:
        return plain_response(text, status)
    tag = tag_of(text)
    if asked.get("if-none-match") == tag:
        return not_modified(tag)
    body, headers = text.encode(), {**HEADERS, "ETag": tag, "Vary": "Accept, Accept-Encoding"}
    if len(body) >= LEAST_COMPRESSED and "gzip" in asked.get("accept-encoding", ""):
        body, headers = gzip.compress(body, 5, mtime=0), {**headers, "Content-Encoding": "gzip"}
    return Response(body, media_type="text/html; charset=utf-8", headers=headers)


def plain_response(text: str, status: int = 200, headers: Mapping[str, str] = HEADERS) -> Response:
    """Never compressed, for pages with a secret, and without a tag."""
    return Response(text, status, media_type="text/html; charset=utf-8", headers=dict(headers))


def not_modified(tag: str) -> Response:
    """Without the security headers: there is no document that they could apply to."""
    return Response(status_code=304, headers={"Cache-Control": "no-store", "ETag": tag})


def static(name: str) -> Response | None:
    """A style sheet, script or icon; None if there is no such file."""
    media = STATIC.get(name)
    return None if media is None else Response(_content(name), media_type=media, headers=HEADERS)


@functools.cache
def _content(name: str) -> bytes:
    return (FOLDER / "static" / name).read_bytes()


@functools.cache
def _templates() -> Environment:
    found = Environment(
        loader=FileSystemLoader(FOLDER / "templates"),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=visible,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    found.filters |= {
        "pretty": pretty,
        "age": _age,
        "instant": _instant,
        "log_address": log_address,
        "marked": marked,
        "may_open": _may_open,
        "scoped": scoped,
        "money": "{:,.2f}".format,
    }
    return found


@pass_context
def _age(context: Any, at: float) -> str:
    return format_age(context["now"] - at)


@pass_context
def _may_open(context: Any, href: str) -> bool:
    """Whether the reader may follow a link. Fleet-wide pages are closed to tokens that are limited to projects."""
    caller = context["caller"]
    if caller is None or not caller.is_limited:
        return True
    path = href.partition("?")[0]
    if path in roles.PERMISSIONS:
        return roles.need(path, "GET").reach is not roles.Reach.FLEET
    word = path.removeprefix(f"{HOME}/").partition("/")[0]
    kind = kind_named(word) or kind_of_plural(word)
    return kind is None or kind.namespaced


def _instant(at: float) -> str:
    return rfc3339(float(int(at)))


def visible(value: Any) -> Any:
    """Escapes invisible characters and those that change the writing direction."""
    if not isinstance(value, str) or value.isprintable():
        return value
    escaped = "".join(c if c.isprintable() or c in "\n\t" else c.encode("unicode_escape").decode() for c in value)
    return type(value)(escaped) if escaped != value else value


def format_vcpu(milli: int) -> str:
    """Exact, so that claimed and free add up to the capacity."""
    return f"{milli / 1000:,.3f}".rstrip("0").removesuffix(".")


def pretty(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, indent=2)


def address(kind: str, name: str, project: str = "") -> str:
    """The path of a resource's page; empty for subjects without a page, such as the server."""
    if kind not in BY_NAME:
        return ""
    where = f"{HOME}/{quote(kind)}/{quote(name)}"
    return f"{where}?{urlencode({'project': project})}" if project and project != "default" else where


def marked(text: str) -> Markup:
    """A text with its commands, which stand between backticks, set as code."""
    parts = [escape(visible(part)) for part in text.split("`")]
    return Markup("").join(Markup("<code>{}</code>").format(part) if at % 2 else part for at, part in enumerate(parts))


def log_address(page: str) -> str:
    """The address of the log of a job, from that of its page."""
    path, mark, query = page.partition("?")
    return f"{path}/log{mark}{query}"
