"""The effects StartJob and StopJob: orders to the agent of a node, as plain values."""

from __future__ import annotations

from typing import Literal

from rmctl.controllers.kinds.job import instances, ready_lists
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus
from rmctl.resources.kinds.job_entry import Container
from rmctl.resources.kinds.job_references import Place, reference_values
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.images import name_of
from rmctl.resources.substitution import EACH_ADDRESS, EACH_PORT, OWN_PORT, RUN_TIME, with_values
from rmctl.resources.values import changed

PROVIDER = "agents"
STOP = "StopJob"
PULL = "PullImage"
HANDOVER = {"pause": "PauseOutput", "apply": "ApplyPosition", "resume": "ResumeOutput"}
PLACEMENT_FIELDS = {
    "active",
    "restarted_at",
    "start_date_time",
    "schedule",
    "on_launch",
    "override_reservation",
    "priority",
    "forbid",
    "same_az",
    "co_locate_with",
    "separate_from",
    "exclusive",
    "single_use",
    "run_to_completion",
    "images",
    "node",
    "peers",
    "placing_stopped",
    "history_generation",
    "image_digest",
}
"""Fields of a job's spec that are not sent to the agent as part of it. Most matter only to placement."""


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
) -> Effect:
    """The order to start one instance. It names secrets by name and key, without their values.

    `key` is the instance key, by default the role. `takes_over`: the instance takes over the output of another one.
    `status` is that of the present pass, by default the stored one.
    """
    order = _order(job, instance, devices, gpu_index, key, takes_over=takes_over)
    status = status or job.status
    if status.next_node == node:
        order["pulled"] = True
    if (digest := job.spec.image_digest or status.image_digest) is not None:
        order["imageDigest"] = digest
    values = reference_values(job.spec.peers)
    order |= filled_values(job.spec) | ready_lists.request_fields(job.spec)
    if status.schedule is not None and status.schedule.run is not None:
        order["runTime"] = values[RUN_TIME] = rfc3339(status.schedule.run.time)
    if values:
        order["spec"] = with_values(order["spec"], values)
    return Effect("StartJob", instance.start_key, PROVIDER, order, target=node)


def prepare(start: Effect, instance: instances.InstanceId) -> Effect:
    """The order to prepare this instance instead of starting it, so that `begin` can start it at once."""
    return changed(start, kind="PrepareJob", key=instance.prepare_key)


def begin(job: Job, instance: instances.InstanceId, node: str) -> Effect:
    return Effect("StartPreparedJob", instance.begin_key, PROVIDER, _about(job, str(instance)), target=node)


def stop(job: Job, instance: instances.InstanceId, node: str, *, again: int = 0, kill: bool = False) -> Effect:
    """`again` is the number of earlier stops of this instance. `kill` leaves it no grace period."""
    key = f"{instance.stop_key}/{again + 1}" if again else instance.stop_key
    request = _about(job, str(instance)) | ({"graceSeconds": 0} if kill else {})
    return Effect(STOP, key, PROVIDER, request, target=node)


def write_files(job: Job, instance: instances.InstanceId, node: str) -> Effect:
    """The order to write the present files beside a running instance, and to send it the job's reload signal."""
    files = job.spec.model_dump(mode="json", by_alias=True, exclude_defaults=True, include={"files"}).get("files", {})
    request = _about(job, str(instance)) | {"files": files, "signal": job.spec.reload_signal} | filled_values(job.spec)
    request |= ready_lists.request_fields(job.spec)
    return Effect("WriteFiles", f"{instance.files_key}{job.generation}", PROVIDER, request, target=node)


def filled_values(spec: JobSpec) -> Document:
    """The values for references in files, whose texts are read when the order is sent. Empty without such files."""
    if not any(file.fill for file in spec.files.values()):
        return {}
    ports = spec.requirements.host_ports
    values = reference_values(spec.peers) | ({OWN_PORT: ports[0].partition("/")[0]} if ports else {})
    entries = {file.each for file in spec.files.values() if file.each is not None and not file.ready}
    each = {entry: [_each(place) for place in spec.peers.get(f"{entry}.all", ())] for entry in sorted(entries)}
    return {**({"values": values} if values else {}), **({"each": each} if each else {})}


def _each(place: Place) -> Document:
    return {EACH_ADDRESS: place.address, EACH_PORT: str(place.port)}


def pull(job: Job, node: str) -> Effect:
    """The order to get the image of the present spec, for its next run."""
    chosen = job.spec.container or Container()
    login = {} if chosen.login is None else {"login": chosen.login.model_dump(mode="json")}
    digest = job.spec.image_digest
    image = job.spec.image if digest is None else f"{name_of(job.spec.image or '')}@{digest}"
    request = {"image": image, "project": job.project, **login}
    always = {"always": True} if chosen.pull == "always" and digest is None else {}
    return Effect(PULL, f"{pull_keys(job)}{node}", PROVIDER, {**request, **always}, target=node)


def pull_keys(job: Job) -> str:
    """The beginning of the keys of pulls for the present spec."""
    return f"pull/{job.generation}/"


def hand_over(
    job: Job, step: Literal["pause", "apply", "resume"], instance: str, node: str, move: int, payload: str | None = None
) -> Effect:
    """One step of a handover: the source pauses its output, the target goes on from there, or the source does."""
    request = _about(job, instance) | {"move": move} | ({} if payload is None else {"payload": payload})
    return Effect(HANDOVER[step], f"{step}/{move}", PROVIDER, request, target=node)


def _about(job: Job, instance: str) -> Document:
    return {"project": job.project, "job": job.name, "jobUid": job.uid, "instance": instance}


def _order(
    job: Job,
    instance: instances.InstanceId,
    devices: tuple[str, ...],
    gpu_index: int | None,
    key: str,
    *,
    takes_over: bool,
) -> Document:
    """Without the fields for placement, so that a change of them does not change the request."""
    return {
        **({"devices": list(devices)} if devices else {}),
        **({"gpuIndex": gpu_index} if gpu_index is not None else {}),
        **({"takesOver": True} if takes_over else {}),
        **_about(job, str(instance)),
        "instanceKey": key or job.spec.role,
        "attempt": instance.attempt,
        "spec": job.spec.model_dump(mode="json", by_alias=True, exclude_defaults=True, exclude=PLACEMENT_FIELDS),
    }
