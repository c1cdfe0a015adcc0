"""Finds the running jobs that hold an old value of a secret, and says how to give them the current one.

Nothing is recorded per job: an instance holds the value that a key had when its node was sent the start command.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from rmctl.api.http.presenters.report import Advice, Link, Section
from rmctl.controllers.messages import despite_protection
from rmctl.controllers.providers.agent_driver import PREPARE, START, WRITE
from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.address_users import read_budget
from rmctl.controllers.workloads.disruption.policy import (
    Budget,
    Request,
    Wait,
    find_successor,
    is_available,
    is_running_to_completion,
    is_serving,
    is_unheard,
    is_vital,
    may_disrupt,
    peers_of,
)
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import Name, command
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.records.effect import EffectRecord
from rmctl.store import effects, nodes, resources
from rmctl.store.auth import secrets
from rmctl.store.db.transaction import Tx


class Holder(NamedTuple):
    """A job that holds an old value of a key or, unless `is_certain`, a value that cannot be determined."""

    job: Job
    secret: str
    key: str
    is_certain: bool


class _Delivery(NamedTuple):
    """A key whose value was read for an instance at some time from `earliest` to `latest`, in Unix seconds."""

    secret: str
    key: str
    earliest: float
    latest: float
    may_be_absent: bool = False
    """True for a key of `secretEnvFrom`, which an instance can have started without."""


def find_holders(tx: Tx, jobs: Iterable[Job]) -> list[Holder]:
    """Return the holders in the order of the jobs. A deleted key has no current value, and so no old one."""
    holders = []
    histories: dict[tuple[str, str, str], secrets.History] = {}
    for job in jobs:
        certainty: dict[tuple[str, str], bool] = {}
        for secret, key, earliest, latest, may_be_absent in _list_deliveries(tx, job):
            if (job.project, secret, key) not in histories:
                histories[job.project, secret, key] = secrets.get_history(tx, job.project, secret, key)
            history = histories[job.project, secret, key]
            possible = history.digests_between(earliest, latest)
            if history.current is None or possible == {history.current}:
                continue
            is_certain = history.current not in possible and (may_be_absent or None not in possible)
            certainty[secret, key] = is_certain or certainty.get((secret, key), False)
        holders += [Holder(job, *key, is_certain) for key, is_certain in certainty.items()]
    return holders


def list_held_keys(tx: Tx, jobs: Iterable[Job], secret: str) -> set[str]:
    return {each.key for job in jobs for each in _list_deliveries(tx, job) if each.secret == secret}


def list_used_keys(tx: Tx, project: str, spec: JobSpec) -> Iterator[tuple[str, str, str]]:
    """Yield the field, secret and key of each value that a job would start with now."""
    for field, source in spec.secret_keys():
        if source.key is not None:
            yield field, source.secret, source.key
        else:
            keys = filter(spec.imports_key, secrets.list_keys(tx, project, source.secret))
            yield from ((field, source.secret, key) for key in keys)


def _list_deliveries(tx: Tx, job: Job) -> Iterator[_Delivery]:
    """A registry login is left out, because only a pull uses it."""
    if job.spec.tasks is not None:
        keys = [used for used in list_used_keys(tx, job.project, job.spec) if used[0] != "container.login"]
        for slot in nodes.list_instances(tx, uid=job.uid) if keys else ():
            if slot.alive and slot.started_at is not None:
                for field, secret, key in keys:
                    yield _Delivery(secret, key, slot.started_at, slot.started_at, field == "secretEnvFrom")
        return
    if job.status.instance_id is None or job.status.phase not in ("starting", "running", "stopping"):
        return
    sent = [
        effect
        for effect in effects.list_of(tx, job.uid)
        if effect.request.get("instance") == job.status.instance_id and effect.attempts
    ]
    writes = sorted((each for each in sent if each.kind == WRITE and each.state == "applied"), key=_read_between)
    for start in (effect for effect in sent if effect.kind in (START, PREPARE) and effect.state != "rejected"):
        # The job's spec may have changed since, so the keys come from the command.
        yield from (_delivery(source, start) for source in start.request["spec"].get("secretEnv", {}).values())
        if "secretEnvFrom" in start.request["spec"]:
            for field, secret, key in list_used_keys(tx, job.project, JobSpec.model_validate(start.request["spec"])):
                if field == "secretEnvFrom":
                    yield _Delivery(secret, key, *_read_between(start), may_be_absent=True)
        files = {path: (file, start) for path, file in start.request["spec"].get("files", {}).items()}
        for write in writes:
            for path, file in write.request.get("files", {}).items():
                if file.get("reload"):
                    files[path] = (file, write)
        yield from (_delivery(file, effect) for file, effect in files.values() if file.get("secret"))


def _delivery(source: Document, effect: EffectRecord) -> _Delivery:
    return _Delivery(source["secret"], source["key"], *_read_between(effect))


def _read_between(effect: EffectRecord) -> tuple[float, float]:
    """Each attempt reads the values anew, and the node may have acted on any of them."""
    last_attempt = effect.started_at or effect.created_at
    return last_attempt if effect.attempts == 1 else effect.created_at, last_attempt


def advise(tx: Tx, holders: Sequence[Holder]) -> list[Advice]:
    """Return the commands that restart the holders and no other job, and the reasons why some are left out."""
    advice = []
    unique = {holder.job.uid: holder.job for holder in holders}
    for _, group in groupby(sorted(unique.values(), key=lambda job: job.name), key=lambda job: job.belongs_to):
        restartable = []
        for job in group:
            if obstacle := _find_obstacle(job):
                advice.append(obstacle)
            else:
                restartable.append(job)
        if not restartable:
            continue
        users = list(_list_current_users(tx, restartable[0], holders))
        if (unready := next((user for user in users if not is_serving(user)), None)) is not None:
            text = f"{unready.ref} starts with the current value and is not ready, so a restart may break the others"
            advice.append(Advice(f"{text}. Check it first", command("why", unready.ref)))
        else:
            advice += _advise_restarts(tx, restartable, users)
    return advice


def _list_current_users(tx: Tx, job: Job, holders: Sequence[Holder]) -> Iterator[Job]:
    """Yield the services of the same owner that have the current value, or will start with it."""
    keys = {(holder.secret, holder.key) for holder in holders if holder.job.owner == job.owner}
    for other in resources.children(tx, job.owner) if job.owner is not None else ():
        if not isinstance(other, Job) or other.deleting or not other.spec.active or not is_service(other.spec):
            continue
        used = keys & {(secret, key) for _, secret, key in list_used_keys(tx, other.project, other.spec)}
        if not used or other.status.phase == "completed":
            continue
        if used - {(holder.secret, holder.key) for holder in find_holders(tx, [other])}:
            yield other


def _advise_restarts(tx: Tx, jobs: Sequence[Job], current_users: Sequence[Job]) -> Iterator[Advice]:
    """Unlike its owner's restart, a job's own does not wait for a ready peer."""
    children = () if jobs[0].owner is None else resources.children(tx, jobs[0].owner)
    siblings = [child for child in children if isinstance(child, Job)]
    safe = []
    for job in jobs:
        if (peer := _find_awaited_peer(job, siblings)) is not None:
            yield Advice(f"{job.ref} has no available peer. Check {peer.ref} first", command("why", peer.ref))
        else:
            safe.append(job)
    if safe:
        yield from _advise_next_step(tx, safe, siblings, current_users)


def _find_awaited_peer(job: Job, siblings: Sequence[Job]) -> Job | None:
    """Return one of the job's peers if the job is serving and none of them is available.

    Stops at the first available peer, because a node service has a job on every node.
    """
    if not is_serving(job):
        return None
    awaited = None
    for other in siblings:
        if other.uid != job.uid and peers_of(job, (other,), with_stopped=False):
            if is_available(other):
                return None
            if awaited is None:
                awaited = other
    return awaited


def _advise_next_step(
    tx: Tx, jobs: Sequence[Job], siblings: Sequence[Job], current_users: Sequence[Job]
) -> list[Advice]:
    """Prefer a command for the owner, because its rollout waits for peers and switches replicas by itself."""
    ref = jobs[0].belongs_to
    owner = resources.find(tx, ref)
    needs_trial = len(jobs) > 1 and not current_users  # a chain would go on before a wrong value has had time to show
    trial = f"To try the value on one job of {ref} first"
    is_every_job = len(jobs) == len(siblings)
    may_restart_owner = len(jobs) > 1 and is_every_job and all(job.status.protection is None for job in jobs)
    if isinstance(owner, Bundle | NodeService) and owner.spec.update.canary:
        if current_users and _is_paused_for_secrets(owner):
            text = f"{ref} is paused after its canary, and {current_users[0].ref} has the current value. If it works"
            return [Advice(text, command("promote", ref))]
        if needs_trial:
            may_restart_owner = False
        if not owner.status.rollout.is_paused:
            trial = f"A restart of {ref} would skip its canary. To try the value on one job first"
    if may_restart_owner:
        return [Advice(f"To restart the jobs of {ref}", command("restart", ref))]
    if restartable := [job for job in jobs if not _needs_switch(job, siblings)]:
        return list(_advise_job_restarts(restartable, trial if needs_trial else None))
    return [_advise_switch(jobs[0], siblings, read_budget(owner, Reader(tx, 0.0)))]


def _advise_job_restarts(jobs: Sequence[Job], trial: str | None) -> Iterator[Advice]:
    """Standbys go first, and protected jobs last, one at a time. `trial` is the text for restarting just one job."""
    jobs = sorted(jobs, key=lambda job: (job.status.protection is not None, not job.spec.is_standby))
    first, *others = jobs
    for job in others:
        if job.status.protection is not None:
            yield Advice(f"{job.ref} is protected until {rfc3339(job.status.protection.until)}, so it comes later", "")
    restarts = [command("restart", job.ref) for job in jobs if job.status.protection is None]
    if first.status.protection is not None:
        text = f"{first.ref} is protected until {rfc3339(first.status.protection.until)}. To restart it regardless"
        yield Advice(text, command("restart", first.ref))
    elif trial or len(restarts) == 1:
        yield Advice(trial or f"To restart {first.ref}", restarts[0])
    else:  # a restart of several jobs in one command would stop them together
        yield Advice(f"To restart them in {first.belongs_to}, one at a time", " && ".join(restarts))


def _is_paused_for_secrets(owner: Bundle | NodeService) -> bool:
    rollout = owner.status.rollout
    changes = () if rollout.cause is None else rollout.cause.changes
    return rollout.is_paused and bool(changes) and all(change.only_secrets for change in changes)


def _needs_switch(job: Job, siblings: Sequence[Job]) -> bool:
    return is_vital(job) and find_successor(job, [other for other in siblings if other.uid != job.uid]) is not None


def _advise_switch(job: Job, siblings: Sequence[Job], budget: Budget) -> Advice:
    """`rmctl switch` bypasses the gate, so it is advised only if the gate would switch too."""
    prefix = f"{job.ref} is in the active replica"
    if job.spec.held_generation is not None:  # the standby may be running a version that has not been promoted
        rollout = f"the rollout of {job.belongs_to} is complete or undone"
        return Advice(f"{prefix}, and a switch should wait until {rollout}", "")
    if job.status.protection is not None:
        text = f"{prefix}, and is protected until {rfc3339(job.status.protection.until)}. Check it first"
        return Advice(text, command("why", job.ref))
    match may_disrupt(job, siblings, Request("ownerRestart"), budget):
        case Wait(reason="Active") as wait:
            switch = command("switch", Name(job.belongs_to), "--to", wait.job.spec.role)
            return Advice(f"{prefix}. Before you restart it, switch to the standby", switch)
        case Wait() as wait:
            text = f"{prefix}, and a switch should wait for {wait.job.ref}. Check it first"
            return Advice(text, command("why", wait.job.ref))
        case _:
            return Advice(f"To restart {job.ref}", command("restart", job.ref))


def _find_obstacle(job: Job) -> Advice | None:
    if job.deleting:
        return Advice(f"{job.ref} is being deleted", "")
    if job.spec.tasks is not None:
        return Advice(f"{job.ref} gives new tasks the current value; running tasks keep theirs until they end", "")
    if job.status.phase == "stopping":
        return Advice(f"{job.ref} is stopping, and gets the current value at its next start", "")
    if not job.spec.active:
        text = (
            f"{job.ref} is stopped, and keeps its value until its process exits. To end it now{despite_protection(job)}"
        )
        return Advice(text, command("stop", Name(job.ref), "--now"))
    if is_running_to_completion(job):
        return Advice(f"{job.ref} keeps its value until this run ends", "")
    if is_unheard(job):
        return Advice(f"{job.ref} is on {job.status.node}, which is not responding", "")
    return None


def old_secrets_section(tx: Tx, jobs: Iterable[Job]) -> Section:
    holders = [holder for holder in find_holders(tx, jobs) if holder.is_certain]
    rows = (
        (Link(holder.job.ref), f"holds an old value of secret {holder.secret}, key {holder.key}") for holder in holders
    )
    return Section("old-secrets", "Old secret values", (*rows, *advise(tx, holders)))
