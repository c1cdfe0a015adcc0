"""The resource usage of running jobs, for `rmctl top jobs`, and that of projects, for `top projects --since`."""

from __future__ import annotations

from collections import defaultdict

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages, queries
from rmctl.api.http.access.roles import ROOT
from rmctl.api.http.job_usage import JobUsage, read_usage
from rmctl.api.http.resources.endpoints import RouteGroup
from rmctl.controllers.fleet import metering
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.resource_usage import Amounts, Consumption
from rmctl.store import job_usage
from rmctl.store.capacity.project_usage import first_retained_day
from rmctl.store.capacity.usage import day_of
from rmctl.store.db.transaction import Tx


class UsageRoutes(RouteGroup):
    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/jobs/usage", self.usage, methods=["GET"]),
            Route(f"{ROOT}/server/usage", self.history, methods=["GET"]),
        ]

    async def usage(self, request: Request) -> Response:
        """List the jobs that have a recent sample, in the query's project or in all that the caller can see."""
        caller, project = messages.caller(request), request.query_params.get("project") or None

        def read(tx: Tx) -> list[Document]:
            exited = job_usage.list_consumption(tx)
            jobs = sorted(read_usage(tx, project=project).items(), key=lambda item: str(item[1].ref))
            return [
                _document(uid, usage, exited.get(uid, Consumption()))
                for uid, usage in jobs
                if caller.can_access(usage.ref.project)
            ]

        items = await self._threads.read(read)
        return messages.json_response({"kind": "UsageList", "apiVersion": "rmctl/v1", "items": items})

    async def history(self, request: Request) -> Response:
        """Total each visible project's usage per pool, from the UTC day of `sinceSeconds` or `sinceTime` on."""
        caller = messages.caller(request)

        def read(tx: Tx) -> Document:
            first_day = max(day_of(queries.since(request.query_params, tx.now)), first_retained_day(tx.now))
            totals: defaultdict[tuple[str, str], list[float]] = defaultdict(lambda: [0.0, 0.0])
            for row in metering.list_usage(tx, first_day):
                totals[row.pool, row.project][0] += row.gpu_seconds
                totals[row.pool, row.project][1] += row.vcpu_seconds
            items = [
                {"project": project, "pool": pool, "gpuSeconds": round(gpu, 3), "vcpuSeconds": round(vcpu, 3)}
                for (pool, project), (gpu, vcpu) in sorted(totals.items())
                if caller.can_access(project)
            ]
            return {"kind": "ProjectUsageList", "apiVersion": "rmctl/v1", "since": rfc3339(first_day), "items": items}

        return messages.json_response(await self._threads.read(read))


def _document(uid: str, usage: JobUsage, exited: Consumption) -> Document:
    overall = exited.plus(usage.consumption)
    return {
        "project": usage.ref.project,
        "name": usage.ref.name,
        "uid": uid,
        "instances": usage.instances,
        "requested": _amounts(usage.requested),
        "used": _amounts(usage.used),
        "cpuSeconds": round(overall.cpu_seconds, 3),
        "peakMemoryBytes": overall.peak_memory_bytes,
        **({"gpuIdleSeconds": usage.gpu_idle_seconds} if usage.gpu_idle_seconds else {}),
    }


def _amounts(amounts: Amounts) -> Document:
    fields = {
        "vcpu": amounts.cpu_milli / 1000,
        "memoryBytes": amounts.memory_bytes,
        "gpu": None if amounts.gpu_milli is None else amounts.gpu_milli / 1000,
        "gpuMemoryBytes": amounts.gpu_memory_bytes,
    }
    return {name: value for name, value in fields.items() if value is not None}
