"""Expands an entry with `count` into jobs that differ only in their names, ports, and name and port substitutions."""

from __future__ import annotations

import re

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job_entry import JobEntry, host_port, port_of_member
from rmctl.resources.ports import port_numbers
from rmctl.resources.substitution import OWN_PORT, with_values

PORTS = "requiredHostPorts"
PORT_SUBSTITUTION_FIELDS = ("command", "env", "readiness", "liveness")
"""The fields in which `${port}` is substituted."""
PROBES = ("readiness", "liveness")
PORT_OF_URL = re.compile(r"https?://[^/]*:([0-9]+)(?:/|$)", re.ASCII)


def member_document(entry: JobEntry, merged: Document, member: int) -> Document:
    """Return one job's fields, given the entry merged with its template. Raises ValueError for a port above 65535.

    Members and arrays are non-essential by default, so that one failure does not take down the other jobs.
    """
    requirements = dict(merged.get("requirements", {}))
    requested_ports = requirements.get(PORTS, ())
    for port in requested_ports:
        port_of_member(port, entry.job_count)  # all members raise the same error, so it is reported only once
    ports = [port_of_member(port, member) for port in requested_ports]
    if ports:
        requirements[PORTS] = ports
    if entry.count > 1 or entry.tasks is not None:
        requirements.setdefault("essential", False)
    document = {**merged, "requirements": requirements, **({"member": member} if member > 1 else {})}
    for field in PROBES:
        tcp = (merged.get(field) or {}).get("tcp")
        probe_port = next((port for port in map(host_port, requested_ports) if port.startswith(f"{tcp}+")), None)
        if probe_port is not None:
            document[field] = {**merged[field], "tcp": _number(port_of_member(probe_port, member))}
    if not ports:
        return document
    values = {OWN_PORT: str(_number(ports[0]))}
    return document | {
        field: with_values(document[field], values) for field in PORT_SUBSTITUTION_FIELDS if field in document
    }


def probe_problem(entry: JobEntry, merged: Document) -> tuple[str, str] | None:
    """Return (field, error) if a probe URL hard-codes the first member's port, or None."""
    ports = merged.get("requirements", {}).get(PORTS, ()) if entry.count > 1 else ()
    base_ports = {str(_number(port)) for port in ports if "+" in port}
    for field in PROBES if base_ports else ():
        match = PORT_OF_URL.match((merged.get(field) or {}).get("http") or "")
        if match is not None and match[1] in base_ports:
            return f"{field}.http", f"only the first of the {entry.count} jobs has port {match[1]}; use ${{port}}"
    return None


def _number(port: str) -> int:
    return port_numbers(host_port(port))[0]
