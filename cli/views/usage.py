"""Fetches and formats the resource usage of jobs, for `rmctl top jobs`."""

from __future__ import annotations

from http import HTTPStatus

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.errors import ApiStatusError
from rmctl.cli.views.wire import Document, metadata
from rmctl.resources.quantities import format_bytes, format_number


def with_usage(session: Session, jobs: list[Document], *, all_projects: bool) -> list[Document]:
    """Add the field `usage` to the jobs that have a recent sample."""
    try:
        response = session.client.get(paths.USAGE, None if all_projects else {"project": session.project})
    except ApiStatusError as error:
        if error.code not in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):  # an older server looks for a job "usage"
            raise
        return jobs
    usages = {usage["uid"]: usage for usage in response["items"]}
    return [{**job, "usage": usage} if (usage := usages.get(metadata(job).get("uid"))) else job for job in jobs]


def used_vcpus(item: Document) -> float:
    return float(item["usage"]["used"]["vcpu"]) if "usage" in item else 0.0


def format_job_usage(job: Document) -> str:
    """Format a job's usage like its requests, which are per instance."""
    if "usage" not in job:
        return "-"
    count = job["usage"]["instances"]
    used = {name: amount / count for name, amount in job["usage"]["used"].items()}
    parts = [f"{format_number(used['vcpu'])} vCPU", f"{format_bytes(used['memoryBytes'])} memory"]
    if "gpu" in used:
        parts.append(f"{format_number(used['gpu'])} gpu")
    if "gpuMemoryBytes" in used:
        parts.append(f"{format_bytes(used['gpuMemoryBytes'])} GPU memory")
    return ", ".join(parts) + ("" if count == 1 else f" (average of {count})")
