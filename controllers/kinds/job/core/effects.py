"""Builds the effects, such as StartJob and StopJob, that send commands to a node's agent."""

from __future__ import annotations

from typing import Literal

from rmctl.controllers.fleet.volumes.undeclared_data import NO_RULE, DataRule
from rmctl.controllers.kinds.job.core import instances, ready_lists
from rmctl.controllers.providers.agent_commands import ConnectionDrain, StartRequest, pull_request
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus
from rmctl.resources.kinds.job_fields.control import Control
from rmctl.resources.kinds.job_fields.references import Place, first_port, reference_values
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.effect_kinds import (
    APPLY_POSITION,
    CHECK_PROGRAM,
    PAUSE_OUTPUT,
    PREPARE_JOB,
    PULL_IMAGE,
    RESUME_OUTPUT,
    SET_TIME_LIMIT,
    SIGNAL_JOB,
    START_JOB,
    START_PREPARED_JOB,
    STOP_JOB,
    TRY_PROBES,
    WRITE_FILES,
)
from rmctl.resources.substitution import (
    EACH_ADDRESS,
    EACH_PORT,
    FLOATING_ADDRESS,
    NODE_ADDRESS,
    OWN_PORT,
    RUN_TIME,
    with_values,
)
from rmctl.resources.values import changed

PROVIDER = "agents"
SPREADING = "/spread"
"""Ends the key of a pull on a node that the job can do without."""
HANDOVER = {"pause": PAUSE_OUTPUT, "apply": APPLY_POSITION, "resume": RESUME_OUTPUT}


def start(
    job: Job,
    instance: instances.InstanceId,
    node: str,
    devices: tuple[str, ...] = (),
    gpu_index: int | None = None,
    *,
    key: str = "",
    takes_over: bool = False,
    status: JobStatus | None = None,
    leader: Place | None = None,
    mounts: Document | None = None,
    table: Document | None = None,
    after: tuple[str, ...] = (),
    owner_generation: int = 0,
    stamp: str = "",
    routed_ports: tuple[int, ...] = (),
    local_edge_ports: tuple[str, ...] = (),
    data_rule: DataRule = NO_RULE,
) -> Effect:
    """Build a StartJob effect. `key` is the instance key and defaults to the job's role.

    `status` defaults to the job's stored status. `leader` is rank 0 of the job's gang.
    """
    status = status or job.status
    run = None if status.schedule is None else status.schedule.run
    is_first_run = bool(job.spec.required_paths) and job.spec.tasks is None and not status.ever_ran
    request = StartRequest(
        project=job.project,
        job=job.name,
        job_uid=job.uid,
        instance=str(instance),
        instance_key=key or job.spec.role,
        attempt=instance.attempt,
        spec=job.spec,
        devices=devices,
        gpu_index=gpu_index,
        takes_over=takes_over,
        pulled=status.next_node == node,
        image_digest=job.spec.image_digest or status.image_digest or "",
        exact_image=job.spec.exact_image,
        run_time="" if run is None else rfc3339(run.time),
        leader_address="" if leader is None else leader.address,
        leader_port=None if leader is None else leader.port,
        after=after,
        owner_generation=owner_generation,
        stamp=stamp,
        routed_ports=routed_ports,
        local_edge_ports=local_edge_ports,
        keep_image_volumes=data_rule.keeps_image_volumes and not job.spec.keeps_image_volumes,
        kept_files=data_rule.kept_files,
        is_first_run=is_first_run and instance.attempt > 1,
    )
    document = request.to_document() | filled_values(job.spec) | ready_lists.request_fields(job.spec)
    document |= {"mounts": mounts} if mounts else {}
    document |= {ready_lists.TABLE: table} if table else {}
    if values := _addresses(job.spec) | ({} if run is None else {RUN_TIME: request.run_time}):
        document["spec"] = with_values(document["spec"], values)
    return Effect(START_JOB, instance.start_key, PROVIDER, document, target=node)


def prepare(start: Effect, instance: instances.InstanceId) -> Effect:
    """Convert a StartJob effect to PrepareJob, which sets up the instance so that `begin` can start it instantly."""
    return changed(start, kind=PREPARE_JOB, key=instance.prepare_key)


def begin(job: Job, instance: instances.InstanceId, node: str) -> Effect:
    return Effect(START_PREPARED_JOB, instance.begin_key, PROVIDER, _instance_fields(job, str(instance)), target=node)


def stop(
    job: Job,
    instance: instances.InstanceId,
    node: str,
    *,
    previous_stops: int = 0,
    kill: bool = False,
    warn_seconds: float | None = None,
    drain: ConnectionDrain | None = None,
) -> Effect:
    """Build a StopJob effect. `previous_stops` counts the instance's earlier stops. `kill` skips the grace period.

    With `warn_seconds`, the job gets its `warning` first, and SIGTERM that much later. Otherwise, with `drain`, SIGTERM
    waits for open connections.
    """
    key = f"{instance.stop_key}/{previous_stops + 1}" if previous_stops else instance.stop_key
    request = _instance_fields(job, str(instance))
    if kill:
        request["graceSeconds"] = 0
    elif warn_seconds is not None:
        request["warnSeconds"] = warn_seconds
    elif drain is not None:
        request |= {"drainSeconds": drain.seconds, "drainPorts": list(drain.ports)}
        if drain.restarts:
            request["restarts"] = True
    return Effect(STOP_JOB, key, PROVIDER, request, target=node)


def signal(job: Job, instance: str, node: str, control: Control) -> Effect:
    """The job's resource version tells repeated signals apart, since each request changes it."""
    key = f"signal/{job.resource_version}/{instance.partition('.')[2]}/{control.signal}/{control.task}"
    request = _instance_fields(job, instance) | {"signal": control.signal, "task": control.task}
    return Effect(SIGNAL_JOB, key, PROVIDER, request, target=node)


def warning(job: Job, allocation: Allocation, end: float) -> Effect:
    """Build the job's warning signal for its end time, or the end of its reservation. A later end gets another one."""
    assert job.spec.warning is not None
    request = _instance_fields(job, allocation.instance) | {"signal": job.spec.warning.signal, "task": None}
    return Effect(SIGNAL_JOB, warning_key(allocation.instance, end), PROVIDER, request, target=allocation.node)


def warning_key(instance: str, end: float) -> str:
    return f"warning/{instance.partition('.')[2]}/{int(end)}"


def set_time_limit(job: Job, instance: str, node: str) -> Effect:
    request = _instance_fields(job, instance) | {"seconds": job.spec.time_limit_seconds or 0}
    return Effect(
        SET_TIME_LIMIT, f"limit/{instance.partition('.')[2]}/{job.generation}", PROVIDER, request, target=node
    )


def try_probes(job: Job, instance: str, node: str, probes: Document, generation: int) -> Effect:
    key = f"probes/{instance.partition('.')[2]}/{generation}"
    return Effect(TRY_PROBES, key, PROVIDER, _instance_fields(job, instance) | probes, target=node)


def write_files(job: Job, instance: instances.InstanceId, node: str, key: str) -> Effect:
    """Build the command that writes a running instance's current files and sends it the job's reload signal."""
    files = job.spec.model_dump(mode="json", by_alias=True, exclude_defaults=True, include={"files"}).get("files", {})
    request = (
        _instance_fields(job, str(instance))
        | {"files": files, "signal": job.spec.reload_signal}
        | filled_values(job.spec)
    )
    request |= ready_lists.request_fields(job.spec)
    return Effect(WRITE_FILES, key, PROVIDER, request, target=node)


def filled_values(spec: JobSpec) -> Document:
    """Return the values to substitute into the job's files, if any. File contents are read when the command is sent."""
    if not any(file.fill for file in spec.files.values()):
        return {}
    ports = spec.requirements.host_ports
    values = _addresses(spec) | ({OWN_PORT: str(first_port(ports))} if ports else {})
    entries = {file.each for file in spec.files.values() if file.each is not None and not file.ready}
    each = {
        entry: [_endpoint_values(place) for place in spec.peers.get(f"{entry}.all", ())] for entry in sorted(entries)
    }
    return {**({"values": values} if values else {}), **({"each": each} if each else {})}


def with_addresses(fields: Document, spec: JobSpec) -> Document:
    """Return some of the spec's fields as a start command would have them."""
    return dict(with_values(fields, _addresses(spec)))


def _addresses(spec: JobSpec) -> dict[str, str]:
    """AWS translates an Elastic IP to the node's own address, so that is what the job binds."""
    own = {FLOATING_ADDRESS: spec.floating_ip or f"${{{NODE_ADDRESS}}}"} if spec.address else {}
    return reference_values(spec.peers) | (own if spec.drill is None else spec.drill.values)


def _endpoint_values(place: Place) -> Document:
    return {EACH_ADDRESS: place.address, EACH_PORT: str(place.port)}


def pull(job: Job, node: str, suffix: str = "") -> Effect:
    """Build the command that fetches the current spec's image and blobs ahead of the next run."""
    return Effect(PULL_IMAGE, f"{pull_key_prefix(job)}{node}{suffix}", PROVIDER, pull_request(job), target=node)


def check_program(job: Job, node: str) -> Effect:
    """Build the command that checks whether the node could execute the current spec's program."""
    first = instances.InstanceId(job.uid, job.generation, 1)
    return changed(start(job, first, node), kind=CHECK_PROGRAM, key=f"{pull_key_prefix(job)}{node}/program")


def pull_key_prefix(job: Job) -> str:
    """Return the key prefix of the current spec's pulls and program checks."""
    return f"pull/{job.generation}/"


def hand_over(
    job: Job, step: Literal["pause", "apply", "resume"], instance: str, node: str, move: int, payload: str | None = None
) -> Effect:
    """Build one handover step: the source pauses its output, the target takes over, or the source resumes."""
    request = _instance_fields(job, instance) | {"move": move} | ({} if payload is None else {"payload": payload})
    return Effect(HANDOVER[step], f"{step}/{move}", PROVIDER, request, target=node)


def _instance_fields(job: Job, instance: str) -> Document:
    return {"project": job.project, "job": job.name, "jobUid": job.uid, "instance": instance}
