"""The tables of everyone's jobs and reservations that `rmctl get -A` shows to a member, who cannot read them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import JOB, RESERVATION
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS, Target
from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import out_lines, print_info
from rmctl.cli.output.times import local_time
from rmctl.resources.durations import format_age, format_duration
from rmctl.resources.names import job_display_name

if TYPE_CHECKING:
    from rmctl.resources.records.workload import BookingRow, WorkloadRow

ALL_JOBS = Target(JOB, project=ALL_PROJECTS)
ALL_RESERVATIONS = Target(RESERVATION, project=ALL_PROJECTS)
BOOKING_HEADER = ("PROJECT", "NAME", "POOL", "NODE", "GPUS", "FROM", "UNTIL")
HEADER = ("USER", "NAME", "TITLE", "POOL", "STATE", "AGE", "LIMIT", "VCPU", "GPUS", "NODES")


def list_workload(session: Session, target: Target, *, ended: bool, headers: bool) -> int:
    if target == ALL_RESERVATIONS:
        return _list_bookings(session, headers=headers)
    workload = session.client.get(paths.WORKLOAD, {"ended": str(ended).lower()})
    if workload["items"]:
        out_lines(
            table_lines([*([HEADER] if headers else []), *(_cells(row, workload["now"]) for row in workload["items"])])
        )
    else:
        print_info("no jobs" if ended else "no jobs are queued or running; use --all to include finished ones")
    return 0


def _cells(row: WorkloadRow, now: float) -> list[str]:
    limit = row["timeLimitSeconds"]
    cells = (
        row["user"],
        job_display_name(row["name"]),
        row["title"],
        row["pool"],
        row["reason"] or row["phase"],
        format_age(max(now - row["createdAt"], 0)),
        format_duration(limit) if limit else "",
        f"{row['vcpu']:g}",
        f"{row['gpus']:g}",
        ",".join(row["nodes"]),
    )
    return [cell or "-" for cell in cells]


def _list_bookings(session: Session, *, headers: bool) -> int:
    rows = list(map(_booking_cells, session.client.get(paths.WORKLOAD, {"bookings": "true"}).get("bookings", ())))
    if rows:
        out_lines(table_lines([BOOKING_HEADER, *rows] if headers else rows))
    else:
        print_info("nothing is booked")
    return 0


def _booking_cells(row: BookingRow) -> list[str]:
    name = "(maintenance)" if row["kind"] == "drain" else row["name"]
    times = (local_time(at) if at else "" for at in (row["start"], row["end"]))
    return [cell or "-" for cell in (row["project"], name, row["pool"], row["node"], str(row["gpus"]), *times)]
