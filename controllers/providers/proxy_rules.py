"""The part of HAProxy's configuration for a route's `allowFrom`, `responseHeaders` and `stripPrefix`.

Networks and header values go into files, in which HAProxy expands nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rmctl.controllers.providers.agent_commands import File
from rmctl.resources.canonical_json import Document, digest_of
from rmctl.resources.kinds.route import check_headers, check_path

# A large response fills the buffer except for `tune.maxrewrite` bytes, and fails if the added headers need more.
HEADER_SPACE = """\
    tune.bufsize 73728
    tune.maxrewrite 8192
"""
FORBIDDEN = 'http-request return status 403 content-type text/plain string "your address may not access this host\\n"'


def global_lines(table: Document) -> str:
    return HEADER_SPACE if any("responseHeaders" in entry for entry in table["routes"].values()) else ""


def files(table: Document) -> list[File]:
    entries = table["routes"].values()
    networks = (_file(entry["allowFrom"]) for entry in entries if "allowFrom" in entry)
    headers = (_header_file(entry) for entry in entries if "responseHeaders" in entry)
    return list({file.path: file for file in (*networks, *headers)}.values())


def backend_rules(entry: Document) -> Iterator[str]:
    """Yield the rules that must precede any other that responds. A held request passes through them twice."""
    if "allowFrom" in entry:
        # The outer frontend has set this header, and the log shows it. `src` may be a trusted proxy or an old worker.
        yield f"{FORBIDDEN} unless {{ req.hdr_ip(X-Real-IP) -m ip -f {_file(entry['allowFrom']).path} }}"
    if "responseHeaders" in entry:
        values = _header_file(entry).path
        for number, (name, value) in enumerate(_headers(entry)):
            if value:
                yield f"http-after-response set-header {name} %[str({number}),map({values})]"
            else:
                yield f"http-after-response del-header {name}"


def forwarding_rules(entry: Document) -> Iterator[str]:
    """Yield the rules for a request on its way to a job. A held request is routed again, so it needs its whole path."""
    if "stripPrefix" in entry:
        prefix = check_path(entry["path"])
        if "appendSlash" in entry:  # only the query comes from the client, so the target stays on this host
            location = f"{prefix}/%[pathq,bytes({len(prefix)})]"
            yield f"http-request redirect location {location} code 308 if {{ path -m str {prefix} }}"
        yield f"http-request set-header X-Forwarded-Prefix {prefix}"
        yield rf"http-request replace-path ^.{{{len(prefix)}}}/?(.*) /\1"


def _headers(entry: Document) -> list[tuple[str, str]]:
    return sorted((name, value.strip()) for name, value in check_headers(entry["responseHeaders"]).items())


def _header_file(entry: Document) -> File:
    return _file(f"{number} {value}" for number, (_, value) in enumerate(_headers(entry)) if value)


def _file(lines: Iterable[str]) -> File:
    text = "".join(f"{line}\n" for line in lines)
    return File(f"rules/{digest_of(text)[:32]}", text)
