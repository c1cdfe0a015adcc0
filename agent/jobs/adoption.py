"""Adopts the instances that an earlier agent started, from the files in their folders."""

from __future__ import annotations

import signal
import time
from dataclasses import asdict, dataclass, replace

import structlog

from rmctl.agent.jobs.folders import ExitFile, Folder, JobFile
from rmctl.agent.jobs.launch import last_shim_error
from rmctl.agent.order import Order, from_document
from rmctl.agent.shim.files import read_json, replace_json
from rmctl.agent.shim.processes import (
    RESTARTED,
    SHIM_LOST,
    boot_id,
    boottime,
    exists,
    lives,
    marker,
    members,
    shim_failed,
    signal_each,
    start_time,
)
from rmctl.resources.records.agent_report import Instance

log = structlog.get_logger()
POLL_SECONDS = 0.01
SCAN_SECONDS = 0.02
READINESS_FILE = "readiness.json"


@dataclass(frozen=True)
class Found:
    """An instance as its files describe it. Its state is `exited` if no process of it is left."""

    order: Order
    facts: Instance


def first_facts(order: Order, node: str) -> Instance:
    """The first report about an instance, before it starts."""
    return Instance(
        uid=order.job_uid,
        id=order.instance,
        key=order.instance_key,
        node=node,
        attempt=order.attempt,
        state="starting",
        ports=order.ports,
        at=time.time(),
        job=order.job,
    )


def exited(facts: Instance, end: ExitFile) -> Instance:
    return replace(facts, state="exited", **asdict(end))


def read_instance(folder: Folder, node: str) -> Found | None:
    """The instance of a folder, or None if its job never ran. Blocks while a shim is starting the job."""
    document = folder.order()
    if document is None:
        return None
    order = from_document(document)
    alive = _shim_lives(folder)
    job = folder.job()
    if job is None:
        return None
    facts = replace(first_facts(order, node), state="running", pid=job.pid, started_at=job.at, at=job.at)
    ready_at = folder.ready_at()
    if ready_at is not None:
        facts = replace(facts, state="ready", ready_at=ready_at, at=ready_at)
    readiness = read_json(folder.path / READINESS_FILE)
    if readiness is not None:
        facts = replace(facts, ready=readiness["ready"], not_ready_detail=readiness["detail"])
    progress = folder.handover()
    if progress is not None:
        facts = replace(facts, handover=progress["ready"])
    if not alive and needs_clearing(folder, order):
        return Found(order, replace(facts, state="stopping", at=time.time()))
    if not alive:
        return Found(order, exited(facts, determine_exit(folder)))
    if folder.stop_asked or not exists(job.pid):  # the shim is still cleaning up after it
        facts = replace(facts, state="stopping", at=time.time())
    return Found(order, facts)


def save_readiness(folder: Folder, *, ready: bool, detail: str) -> None:
    """Record that a ready instance has begun to fail its readiness probe, or has recovered."""
    try:
        replace_json(folder.path / READINESS_FILE, {"ready": ready, "detail": detail})
    except OSError as error:
        log.warning("cannot write the readiness of an instance", instance=folder.path.name, error=str(error))


def needs_clearing(folder: Folder, order: Order) -> bool:
    """Whether a container may still run although its shim was killed. It does not survive a restart of the machine."""
    shim = folder.shim()
    return bool(order.image) and folder.exit() is None and shim is not None and shim.boot_id == boot_id()


def _shim_lives(folder: Folder) -> bool:
    """Whether the shim and its job run. Waits while the shim has not recorded the job yet."""
    while folder.exit() is None and folder.has_living_shim():
        shim = folder.shim()
        if shim is not None and shim.boot_id == boot_id() and folder.job() is not None:
            return True
        time.sleep(POLL_SECONDS)
    return False


def determine_exit(folder: Folder) -> ExitFile:
    """How an instance ended. Kills processes that have outlived the shim, and stores the result if it can."""
    written = folder.exit()
    if written is not None:
        return written
    job, shim = folder.job(), folder.shim()
    if shim is not None and shim.boot_id != boot_id():
        end = _exit_by_reboot(job)
    else:
        _kill_remaining(folder.path.name, job)
        ran = 0.0 if job is None else max(0.0, boottime() - job.started)
        end = _exit_with_shim(folder, ran)
    end = replace(end, cause=folder.recorded_cause() or end.cause)
    try:
        folder.set_exit(end)
    except OSError as error:
        log.warning("cannot write the exit of an instance", instance=folder.path.name, error=str(error))
    return end


def _exit_with_shim(folder: Folder, ran_seconds: float) -> ExitFile:
    """The shim left no exit record. If it crashed, the job's own exit status is unknown."""
    error = last_shim_error(folder)
    if not error:
        return ExitFile(None, int(signal.SIGKILL), time.time(), ran_seconds, SHIM_LOST, "shimLost")
    log.error("a shim crashed; see shim.err in the instance's directory", path=str(folder.path), error=error)
    return ExitFile(None, None, time.time(), ran_seconds, shim_failed(error), "internalError")


def _exit_by_reboot(job: JobFile | None) -> ExitFile:
    """The job ended with the machine. Its end is taken to be the time of this boot."""
    at = time.time() - boottime()
    return ExitFile(None, None, at, 0.0 if job is None else max(0.0, at - job.at), RESTARTED, "nodeLost")


def _kill_remaining(instance: str, job: JobFile | None) -> None:
    """Find processes by the job's pid, session and environment, since there is no shim to descend from."""
    mark = marker(instance)
    ours = job is not None and start_time(job.pid) in (None, job.start_time)
    session = job.pid if job is not None and ours else None
    while True:
        left = members(mark, session=session)
        if job is not None and lives(job.pid, job.start_time):
            left.append(job.pid)
        if not left:
            return
        signal_each(left, signal.SIGKILL)
        time.sleep(SCAN_SECONDS)
