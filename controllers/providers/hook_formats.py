"""Builds webhook request bodies.

Markup and mentions are disabled, because messages quote user-supplied text.
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import parse_qs

from rmctl.resources.canonical_json import Document

SLACK_MAX_CHARACTERS = 4000
DISCORD_MAX_CHARACTERS = 2000
TEAMS_MAX_BYTES = 24_000
"""Teams accepts 28 KB, including the envelope that a workflow adds."""
PAGERDUTY_MAX_SUMMARY_CHARACTERS = 1024
PAGERDUTY_MAX_DETAILS_CHARACTERS = 20_000
ROUTING_KEY_LENGTH = 32
MAX_LINES = 100
LINE_WIDTHS = (2000, 1000, 500, 250)
TRUNCATED = "(truncated; see `rmctl get resources --problems`)"


class HookRequest(NamedTuple):
    query: str
    body: Document


class BadRoutingKey(Exception):
    """The PagerDuty URL's routing key is missing or has the wrong length."""


def requests_for(format_: str, query: str, message: Document) -> list[HookRequest]:
    """Return the requests that deliver a message to a URL with this query string. Raises BadRoutingKey."""
    if format_ == "pagerduty":
        return _pagerduty(query, message["events"])
    text = f"{message['subject']}\n\n{message['text']}"
    match format_:
        case "slack":
            return [HookRequest(query, _slack(text))]
        case "discord":  # without `wait`, Discord reports success for a message that it did not save
            return [HookRequest("&".join([*_without(query, "wait"), "wait=true"]), _discord(text))]
        case "teams":
            fitted = _fit(text, lambda part: len(json.dumps(_teams(part))) <= TEAMS_MAX_BYTES)
            return [HookRequest(query, _teams(fitted))]
        case _:
            return [HookRequest(query, {"text": text, "items": message["items"]})]


def _slack(text: str) -> Document:
    """Build a Slack message. The text is escaped, since Slack expands `<!channel>` and links even without mrkdwn."""
    fitted = _fit(text, lambda part: _length(html.escape(part, quote=False)) <= SLACK_MAX_CHARACTERS)
    return {"text": html.escape(fitted, quote=False), "mrkdwn": False, "unfurl_links": False, "unfurl_media": False}


def _discord(text: str) -> Document:
    def code_block(part: str) -> str:
        """Insert zero-width spaces between backticks, so that they cannot close the block."""
        return "```\n" + re.sub("`(?=`)", "`\u200b", part) + "\n```"

    fitted = _fit(text, lambda part: _length(code_block(part)) <= DISCORD_MAX_CHARACTERS)
    return {"content": code_block(fitted), "allowed_mentions": {"parse": []}}


def _teams(text: str) -> Document:
    """Build an Adaptive Card. It uses TextRuns because, unlike TextBlocks, they do not render Markdown."""
    subject, *lines = (line for line in text.splitlines() if line.strip())
    runs = [{"text": subject, "weight": "Bolder"}, *({"text": line} for line in lines)]
    card = {
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [
            {"type": "RichTextBlock", "spacing": "Small", "inlines": [{"type": "TextRun", **run}]} for run in runs
        ],
        "msteams": {"width": "Full"},
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}
    return {"type": "message", "attachments": [attachment]}


def _pagerduty(query: str, events: list[Document]) -> list[HookRequest]:
    """Build Events API v2 requests, moving the routing key from the URL into the body."""
    routing_key = parse_qs(query).get("routing_key", [""])[0]
    if len(routing_key) != ROUTING_KEY_LENGTH:
        raise BadRoutingKey
    requests = []
    for event in events:
        body = {"routing_key": routing_key, "event_action": event["action"], "dedup_key": event["key"]}
        if event["action"] == "trigger":
            details = _fit(event["text"], lambda part: len(part) <= PAGERDUTY_MAX_DETAILS_CHARACTERS)
            body["payload"] = {
                "summary": _cut(event["subject"], PAGERDUTY_MAX_SUMMARY_CHARACTERS),
                "source": event["items"][0]["resource"],
                "severity": "error",
                "custom_details": {"problems": details},
            }
        requests.append(HookRequest("&".join(_without(query, "routing_key")), body))
    return requests


def _without(query: str, name: str) -> list[str]:
    return [parameter for parameter in query.split("&") if parameter and parameter.partition("=")[0] != name]


def _fit(text: str, fits: Callable[[str], bool]) -> str:
    """Truncate the text until `fits` accepts it.

    Long lines are shortened before trailing lines are dropped, so that one verbose problem does not hide the others.
    """
    lines = text.splitlines()
    if len(lines) > MAX_LINES:
        lines = [*lines[:MAX_LINES], TRUNCATED]
    for width in LINE_WIDTHS:
        lines = [_cut(line, width) for line in lines]
        if fits(shortened := "\n".join(lines)):
            return shortened
    while len(lines) > 1 and not fits("\n".join([*lines, TRUNCATED])):
        lines.pop()
    return "\n".join([*lines, TRUNCATED])


def _cut(line: str, width: int) -> str:
    return line if len(line) <= width else f"{line[: width - 1]}…"


def _length(text: str) -> int:
    """Return the length in UTF-16 code units, which is never less than the number of characters."""
    return len(text.encode("utf-16-le", "surrogatepass")) // 2
