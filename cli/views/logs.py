"""Prints a job's output, and the notes about what is missing from it."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from rmctl.cli.output.terminal import print_info, safe_lines, warn
from rmctl.resources.names import JobKey
from rmctl.resources.quantities import format_bytes
from rmctl.resources.records.attempts import describe_attempt

TAIL_BYTES = 65536
"""How much output `rmctl logs` prints by default."""


def write_log(text: str) -> None:
    sys.stdout.write(safe_lines(text.replace("\r\n", "\n")))
    sys.stdout.flush()


def gap_warning(count: int) -> str:
    amount = f"{format_bytes(count)} of" if count else "some"
    remedy = "to retain more, raise the job's log.keepMiB or the agent's --log-space, which all jobs on a node share"
    return f"{amount} output is missing here because the node discarded it; {remedy}"


def shown_attempt(headers: Mapping[str, str]) -> str:
    """Name the attempt whose output a response contains."""
    return describe_attempt(headers.get("rmctl-log-attempt", "-"), headers.get("rmctl-log-generation"))


def report_earlier_attempt(key: JobKey, headers: Mapping[str, str]) -> None:
    """Say so if the output is not from the current attempt, which typically has not printed anything yet."""
    if (instance := headers.get("rmctl-log-current")) and "rmctl-log-instance" in headers:
        current = describe_attempt(instance.rpartition(".")[2], headers.get("rmctl-log-current-generation"))
        shown = "an earlier run" if shown_attempt(headers) == current else shown_attempt(headers)
        print_info(f"job/{key.display_name}: this output is from {shown}, not from the current {current}")


def report_omissions(
    key: JobKey, query: Mapping[str, str], headers: Mapping[str, str], *, is_empty: bool, names_job: bool = False
) -> None:
    """Explain what a streamed response lacks. `names_job` is for a command that prints several jobs' output."""
    subject = f"job/{key.display_name}: " if names_job else ""
    missing = headers.get("rmctl-log-missing") or headers.get("rmctl-log-stored")
    if missing:
        fallback_note = "; showing the last output stored on the server" if "rmctl-log-stored" in headers else ""
        warn(f"{subject}{missing.replace(',', ', ')} did not return any output{fallback_note}")
    elif is_empty:
        period = " in that period" if query.keys() & {"sinceTime", "sinceSeconds"} else ""
        task = f"task {query['task']} of " if "task" in query else ""
        print_info(f"{task}job/{key.display_name} has no output{period}")
    if "rmctl-log-untimed" in headers:
        warn("--since was ignored: the server stores this output without timestamps")
    if "rmctl-log-earlier" in headers:
        print_info(f"{subject}showing only {shown_attempt(headers)}; use --all to include earlier attempts")
