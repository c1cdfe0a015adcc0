"""The jobs of an entry with `count`: they differ in their names, their ports, and references to these."""

from __future__ import annotations

import re

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job_entry import PORT, JobEntry, host_port, port_of_member
from rmctl.resources.substitution import OWN_PORT, with_values

PORTS = "requiredHostPorts"
TEXTS = ("command", "env", "readiness", "liveness")
"""The fields in which `${port}` is replaced."""
PROBES = ("readiness", "liveness")
PORT_OF_URL = re.compile(r"http://[^/]*:([0-9]+)(?:/|$)", re.ASCII)


def member_document(entry: JobEntry, merged: Document, member: int) -> Document:
    """The fields of one job of an entry that is merged with its template. Raises ValueError for a port past 65535.

    One member that keeps crashing does not break the others: none is essential unless the entry says so.
    """
    requirements = dict(merged.get("requirements", {}))
    given = requirements.get(PORTS, ())
    for port in given:
        port_of_member(port, entry.count)  # all members raise the same error, so that it is told once
    ports = [port_of_member(port, member) for port in given]
    if ports:
        requirements[PORTS] = ports
    if entry.count > 1:
        requirements.setdefault("essential", False)
    document = {**merged, "requirements": requirements, **({"member": member} if member > 1 else {})}
    for field in PROBES:
        tcp = (merged.get(field) or {}).get("tcp")
        own = next((port for port in given if tcp is not None and port.startswith(f"{tcp}+")), None)
        if own is not None:
            document[field] = {**merged[field], "tcp": _number(port_of_member(own, member))}
    if not ports:
        return document
    known = {OWN_PORT: str(_number(ports[0]))}
    return document | {field: with_values(document[field], known) for field in TEXTS if field in document}


def probe_problem(entry: JobEntry, merged: Document) -> tuple[str, str] | None:
    """Field and problem of a probe whose URL has the port of the first member only."""
    ports = merged.get("requirements", {}).get(PORTS, ()) if entry.count > 1 else ()
    counting = {str(_number(port)) for port in ports if "+" in port}
    for field in PROBES if counting else ():
        found = PORT_OF_URL.match((merged.get(field) or {}).get("http") or "")
        if found is not None and found[1] in counting:
            return f"{field}.http", f"only the first of the {entry.count} jobs has port {found[1]}; write ${{port}}"
    return None


def _number(port: str) -> int:
    found = PORT.fullmatch(host_port(port))
    assert found is not None
    return int(found[1])
