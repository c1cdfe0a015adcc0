"""Builds the command that starts an instance, whether it is the desired one or a move's target."""

from __future__ import annotations

from functools import partial

from rmctl.controllers.kinds.job.core import effects, ready_lists
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import InstanceId
from rmctl.controllers.kinds.job.start import image_volumes, ranks, volumes
from rmctl.controllers.kinds.job.start.cron_report import open_run
from rmctl.controllers.kinds.job.stop.open_requests import own_routes, routed_ports
from rmctl.controllers.workloads.disruption.stop_chain import dependency_names
from rmctl.controllers.workloads.peers import restarting_references
from rmctl.controllers.workloads.rollout.inputs import timeless_version
from rmctl.placement import driver_label
from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.installation import is_loopback
from rmctl.resources.kinds.job import Job, JobStatus, Move
from rmctl.resources.kinds.job_entry import host_port
from rmctl.resources.kinds.job_fields.references import format_peers
from rmctl.resources.kinds.job_fields.survivor import StartStamp
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.links import FIREWALL


def build_start(
    builder: DecisionBuilder,
    instance: InstanceId,
    node: str,
    devices: tuple[str, ...],
    status: JobStatus,
    move: Move | None = None,
) -> Effect:
    """`status` names the run and the image digest. `move` is set if the instance is its target."""
    job = builder.job
    view = builder.view
    has_tcp_route = any(route.spec.protocol == "tcp" for route in own_routes(builder))
    start = partial(
        effects.start,
        job,
        instance,
        node,
        devices,
        status=status,
        owner_generation=job.spec.owner_generation,
        data_rule=view.data_rule,
        after=dependency_names(job, view.sibling_jobs),
        stamp=stamp_of(builder, devices, status).model_dump_json(by_alias=True, exclude_defaults=True),
        routed_ports=routed_ports(builder, job.spec.requirements.host_ports) if has_tcp_route else (),
        local_edge_ports=_local_edge_ports(builder, node),
    )
    if move is not None:
        return start(move.gpu_index, key=target_key(job, move), takes_over=move.strategy == "handover")
    leader = ranks.leader_of(builder) if ranks.is_member(builder) else None
    effect = start(
        builder.status.gpu_index,
        leader=leader,
        mounts=volumes.mounts(builder) | image_volumes.mounts(job, view, node),
        table=view.table and ready_lists.table_for_start(builder),
    )
    return effect if leader is None else effects.prepare(effect, instance)  # a gang's members begin together


def _local_edge_ports(builder: DecisionBuilder, node: str) -> tuple[str, ...]:
    """A node that cannot set rules can still close the edge's ports, if no other node has a proxy."""
    spec = builder.job.spec
    if not (spec.edge_only_ports and spec.routed) or not {node}.issuperset(builder.view.edge_nodes):
        return ()
    view = builder.view.fleet.node(node)
    if view is None or view.label(driver_label(FIREWALL)) is not None or is_loopback(builder.view.node(node).address):
        return ()
    return tuple(map(host_port, spec.edge_only_mappings))


def stamp_of(builder: DecisionBuilder, devices: tuple[str, ...], status: JobStatus) -> StartStamp:
    spec = builder.job.spec
    run = open_run(status)
    addresses = format_peers(spec.peers)
    peers = {key: addresses[key] for key in restarting_references(spec, list(addresses))}
    copies = {name: mount["name"] for name, mount in volumes.mounts(builder).items()}
    return StartStamp(
        version=timeless_version(spec),
        restarted_at=spec.restarted_at,
        peers=fingerprint(peers) if peers else "",
        copies=fingerprint(copies) if copies else "",
        devices=devices,
        on_disconnect=spec.on_disconnect,
        time_limit_seconds=spec.time_limit_seconds,
        run_time=None if run is None else run.time,
    )


def target_key(job: Job, move: Move) -> str:
    return job.spec.role if move.is_replacement else f"{job.spec.role}@{move.migration}"
