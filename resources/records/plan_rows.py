"""The rows of a plan, as `rmctl plan` and the web UI show them: each job, its destination and an explanation."""

from __future__ import annotations

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import display_ref


def job_rows(item: Document) -> list[tuple[str, ...]]:
    """Return the rows for one resource of a plan."""
    return [*map(placement_cells, item.get("placements") or ()), *removed_rows(item)]


def removed_rows(item: Document) -> list[tuple[str, str]]:
    stopped = [_removed_cells(job, f"would be stopped (on {job.get('node')})") for job in item.get("ends") or ()]
    return stopped + [_removed_cells(job, "would be deleted") for job in item.get("deletes") or ()]


def _removed_cells(job: Document, outcome: str) -> tuple[str, str]:
    volumes = ", ".join(map(str, job.get("volumes") or ()))
    lost = f", and its data would be deleted: {volumes}" if volumes else ""
    return (job_name(job), f"{outcome}{lost}")


def placement_cells(placement: Document) -> tuple[str, str, str]:
    job = job_name(placement)
    tier = f"tier {placement['tier']}" if placement.get("tier") else ""
    if placement.get("runTimes"):
        return (job, "cron job", str(placement.get("sentence") or ""))
    if placement.get("tasks"):
        is_running, first = placement.get("answer") == "runs", placement.get("node") or placement.get("machine")
        return (job, "running" if is_running else f"→ {first}", str(placement["tasks"]))
    if placement.get("answer") == "runs":
        outcome = f"unchanged; {placement.get('sentence')}" if placement.get("reloads") else "unchanged"
        return (job, f"on {placement.get('node')}", outcome)
    if placement.get("answer") in ("completed", "dropped"):
        return (job, str(placement["answer"]), "unchanged")
    if placement.get("answer") in ("queued", "unknown"):
        return (job, str(placement["answer"]), str(placement.get("sentence") or ""))
    if placement.get("node"):
        restarts = "restarts, " if placement.get("answer") == "restarts" else ""
        if placement.get("pulls"):
            restarts = f"pulls {placement['pulls']}, {'then ' if restarts else ''}{restarts}"
        reservation = f", in its reservation {placement['reservation']}" if placement.get("reservation") else ""
        others = [str(name) for name in placement.get("drawn") or () if name != placement["node"]]
        alternatives = f", tied with {', '.join(others)}" if others else ""
        explanation = f"{tier}{reservation}{alternatives}" if tier else str(placement.get("sentence") or "")
        return (job, f"→ {placement['node']}", restarts + explanation)
    destination = f"→ {placement.get('machine') or 'a new machine'}" if is_schedulable(placement) else "pending"
    return (job, destination, str(placement.get("sentence") or tier))


def job_name(placement: Document) -> str:
    name = str(placement.get("job", ""))
    return name if name.startswith("job/") else display_ref("job", name)


def is_schedulable(placement: Document) -> bool:
    """Return True if the job has a node, will get one from an elastic tier or in its turn, or does not need one."""
    is_settled = placement.get("answer") in ("placed", "provision", "completed", "dropped", "scheduled", "queued")
    return bool(placement.get("node") or placement.get("tier") or is_settled)
