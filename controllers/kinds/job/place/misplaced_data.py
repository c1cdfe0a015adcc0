"""Explains that a job's spec rules out the node of its data, which never moves as a side effect."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.workloads.disruption.policy import co_located
from rmctl.placement import Request
from rmctl.resources.commands import quoted
from rmctl.resources.names import Ref
from rmctl.resources.selectors import parse


def describe(builder: DecisionBuilder, request: Request) -> str:
    """Return the conflict and the way out, or "" if there is no conflict."""
    job = builder.job
    spec = job.spec
    home = builder.view.fleet.node(request.pin or "")
    if home is None:
        return ""
    is_selected = all(map(home.satisfies, parse(spec.node_selector).expressions))
    if spec.node not in (None, home.name):
        conflict = f"its `node` is {spec.node}"
    elif home.name in (builder.status.data_node, spec.data_node) and not is_selected:
        conflict = f'its `nodeSelector` is "{spec.node_selector}"'
    else:
        return ""
    problem = f"{conflict}, but its data is on {home.name}"
    group = (job, *co_located(job, builder.view.sibling_jobs))
    volumes = [Ref("volume", name, job.project) for member in group for name in member.spec.volumes.values()]
    volumes += (volume.ref for volume in builder.view.image_volumes)
    if not volumes:
        return f"{problem}; allow {home.name} again, because rmctl moves only volumes"
    move = quoted("migrate", volumes[0], *(("--to", spec.node) if spec.node else ()))
    return f"{problem}; allow {home.name} again, or move the data with {move}"
