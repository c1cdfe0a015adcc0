"""The table that `rmctl get jobs -A` shows to a member, who cannot read other people's jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS, Target
from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import out_lines, print_info
from rmctl.resources.durations import format_age, format_duration
from rmctl.resources.names import job_display_name

if TYPE_CHECKING:
    from rmctl.resources.records.workload import WorkloadRow

ALL_JOBS = Target(JOB, project=ALL_PROJECTS)
HEADER = ("USER", "NAME", "TITLE", "POOL", "STATE", "AGE", "LIMIT", "VCPU", "GPUS", "NODES")


def list_workload(session: Session, *, ended: bool, headers: bool) -> int:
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
