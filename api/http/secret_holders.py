"""Finds the running jobs that hold an old value of a secret, and says how to give them the current one.

Nothing is recorded per job: an instance holds the value that a key had when its node was sent the start command,
unless its `revision` selected an earlier one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from rmctl.api.http.presenters.report import Advice, Link, Section
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.effect_kinds import INSTANCE_STARTS, WRITE_FILES
from rmctl.resources.records.messages import abridged
from rmctl.store import effects, nodes, resources
from rmctl.store.auth import earlier_values, secrets
from rmctl.store.db.transaction import Tx

MAX_NAMED_KEYS = 3
ROLL_OUT = (
    "Instead, set the earlier value again, so that an undo can return to it. "
    "Then store the new one under a new key or secret name, and apply a manifest that refers to it"
)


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
    revision: str | None = None


def find_holders(tx: Tx, jobs: Iterable[Job]) -> list[Holder]:
    """Return the holders in the order of the jobs. A deleted key has no current value, and so no old one."""
    holders = []
    histories: dict[tuple[str, str, str], secrets.History] = {}
    for job in jobs:
        certainty: dict[tuple[str, str], bool] = {}
        for secret, key, earliest, latest, may_be_absent, revision in _list_deliveries(tx, job):
            if (job.project, secret, key) not in histories:
                histories[job.project, secret, key] = secrets.get_history(tx, job.project, secret, key)
            history = histories[job.project, secret, key]
            possible = history.digests_between(earliest, latest)
            if revision is not None and (own := earlier_values.find(tx, job.project, secret, key, revision)):
                if own.destroyed_at is None:
                    continue  # it has the value of its own release, and would get it again
                if earliest < own.destroyed_at:
                    possible = {revision} if latest < own.destroyed_at else {revision, *possible}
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
    writes = sorted((each for each in sent if each.kind == WRITE_FILES and each.state == "applied"), key=_read_between)
    for start in (effect for effect in sent if effect.kind in INSTANCE_STARTS and effect.state != "rejected"):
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
    return _Delivery(source["secret"], source["key"], *_read_between(effect), revision=source.get("revision"))


def _read_between(effect: EffectRecord) -> tuple[float, float]:
    """Each attempt reads the values anew, and the node may have acted on any of them."""
    last_attempt = effect.started_at or effect.created_at
    return last_attempt if effect.attempts == 1 else effect.created_at, last_attempt


def advise(tx: Tx, holders: Iterable[Holder]) -> dict[Ref, Advice]:
    """Return one step for each bundle or node service. A command for a single job would bypass the gate."""
    jobs: defaultdict[Ref, dict[str, Job]] = defaultdict(dict)
    for holder in holders:
        jobs[holder.job.belongs_to][holder.job.uid] = holder.job
    return {owner: _advise_owner(tx, owner, jobs[owner]) for owner in sorted(jobs)}


def _advise_owner(tx: Tx, ref: Ref, holders: Mapping[str, Job]) -> Advice:
    """The gate orders a restart. But a restart also retries a halted version, skips a canary and repeats runs."""
    owner = resources.find(tx, ref)
    if not isinstance(owner, Bundle | NodeService) or not any(map(_should_serve, holders.values())):
        return Advice(f"The jobs of {ref} keep the old value until their processes end", "")
    if owner.status.rollout.is_active or owner.status.rollout.is_in_doubt:
        text = f"{ref} has an unfinished rollout, which may leave jobs with the old value. Check it first"
        return Advice(text, command("why", ref))
    jobs = [job for job in resources.children(tx, owner.uid) if isinstance(job, Job)]
    for job in jobs:
        if _should_serve(job) and not is_serving(job) and job.uid not in holders:  # the new value may be wrong
            return Advice(f"{job.ref} is not ready. Check it before you restart the others", command("why", job.ref))
    for job in jobs:
        if job.spec.schedule is None and (job.spec.runs_to_completion or job.status.phase == "completed"):
            return Advice(f"A restart of {ref} would include {job.ref}, which is not a service. {ROLL_OUT}", "")
        if not job.spec.active and job.status.phase in ("starting", "running"):
            return Advice(f"A restart of {ref} would end {job.ref}, which is stopped but still running", "")
    if owner.spec.update.canary:
        return Advice(f"A restart of {ref} would skip its canary. {ROLL_OUT}", "")
    return Advice(f"To restart every service of {ref}, whether or not it uses the secret", command("restart", ref))


def _should_serve(job: Job) -> bool:
    return is_service(job.spec) and job.spec.active and not job.deleting and job.status.phase != "completed"


def old_secrets_section(tx: Tx, jobs: Iterable[Job]) -> Section:
    holders = [holder for holder in find_holders(tx, jobs) if holder.is_certain]
    keys = defaultdict(list)
    for holder in holders:
        keys[holder.job.ref, holder.secret].append(holder.key)
    rows = (
        (Link(job), f"holds an old value of secret {secret}: {abridged(names, MAX_NAMED_KEYS)}")
        for (job, secret), names in keys.items()
    )
    return Section("old-secrets", "Old secret values", (*rows, *advise(tx, holders).values()))
