"""The defaults that have changed since the previous release, and the resources that each change affects.

Every row is also in the changelog's table, word for word. That table adds the rows that no resource can be tied to.
"""

from __future__ import annotations

import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from pydantic import ValidationError

from rmctl.cli.output.terminal import out, out_lines, safe, warn
from rmctl.cli.setup.connection import Connection, HostError
from rmctl.cli.setup.host import server_api
from rmctl.cli.setup.plan import SetupPlan
from rmctl.controllers.admission.gpu_selection import count_gpus
from rmctl.controllers.admission.pool import missing_prices
from rmctl.controllers.fleet.volumes.undeclared_data import rule_for
from rmctl.resources import job_classes
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.alert import Alert
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import DEFAULT_STOP_GRACE_SECONDS
from rmctl.resources.kinds.job_fields.dependencies import EntryKey
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import DEFAULT_GIVE_UP_SECONDS, DEFAULT_LOST_SECONDS, Pool, Tier
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import BUILT_IN_PREFIX
from rmctl.resources.persistence import keeps_by_default
from rmctl.resources.records.loss_terms import qualified
from rmctl.resources.records.messages import abridged
from rmctl.resources.registry import BY_CLASS, BY_NAME
from rmctl.resources.resource import ManagedResource
from rmctl.resources.version import is_older
from rmctl.resources.wire import from_wire

RELEASE = "0.8.0"
MAX_NAMED = 20
LINE_WIDTH = 110
PLURALS = [BUILT_IN_PREFIX + BY_CLASS[each].plural for each in (Pool, Node, Bundle, Job, Volume, Alert)]


class BundleJob(NamedTuple):
    """A job of a bundle, with what the rows need to know about it."""

    job: Job
    spec: JobSpec
    bundle: Bundle
    awaited: frozenset[str]
    tiers: tuple[Tier, ...]
    may_get_gpu_node: bool

    @property
    def is_service(self) -> bool:
        return not job_classes.is_finite(self.spec, self.awaited)


class ChangedDefault(NamedTuple):
    """`applies` gets each resource of the type `subject`, or a BundleJob if that is Job or Bundle."""

    now: str
    for_old_behavior: str
    subject: type
    applies: Callable[[Any], object]


CHANGED_DEFAULTS = (
    ChangedDefault(
        "A service's volumes outlive their member and bundle, retain their cloud instance, and make the job wait after "
        "`node lost`.",
        "`persistentVolumes: false`. **Set it on caches before you upgrade.**",
        Bundle,
        lambda each: each.spec.volumes and keeps_by_default(each.bundle, each.spec),
    ),
    ChangedDefault(
        "A new persistent volume is not placed on a spot instance. Existing ones stay, and `doctor` lists them.",
        "`persistentVolumes: false`, or the tier's `reliability: durable`",
        Bundle,
        lambda each: (
            each.spec.volumes
            and (each.spec.persistent_volumes or keeps_by_default(each.bundle, each.spec))
            and not all(tier.durable for tier in each.tiers)
        ),
    ),
    ChangedDefault(
        "A service that writes to a local host directory, an image's `VOLUME` or a mounted file stays on its node. A "
        "drain reports `Pinned`, and `--move-volumes` moves all but a host directory.",
        "`persistentVolumes: false`, or `:ro` on the mount",
        Job,
        lambda each: _may_be_tied(each.job, each.bundle),
    ),
    ChangedDefault(
        "A job's data no longer overrides its `node`. If they differ, the job keeps running, but its next update "
        "waits, and **after a crash it stays down.**",
        "the data's node in `node`. Otherwise, move the volume with `rmctl migrate`.",
        Job,
        lambda each: each.job.names_other_node,
    ),
    ChangedDefault(
        "A backup during which a file changes is incomplete, and the volume turns `BackupFailed`.",
        "`backup.stop: false`, which suits logs. A database needs `dump` or `stop: true`.",
        Volume,
        lambda volume: volume.needs_unchanged_files,
    ),
    ChangedDefault(
        "A deploy is watched, so it takes 5 to 25 seconds longer, and **fails where it used to pass wrongly.**",
        "`update.minReadySeconds: 0`",
        Bundle,
        lambda each: each.is_service and each.bundle.spec.update.min_ready_seconds is None,
    ),
    ChangedDefault(
        "The updated jobs of a failed release return to the last good version.",
        "`update.onFailure: halt`",
        Bundle,
        lambda each: each.is_service and each.bundle.spec.update.on_failure is None,
    ),
    ChangedDefault(
        "Any release fails if it fails clearly more requests than the old one, or answers nearly all of them with 4xx.",
        "`update.haltOnErrors: false`, or `rmctl promote` for one release",
        Bundle,
        lambda each: each.spec.routed and each.bundle.spec.update.halt_on_errors is None,
    ),
    ChangedDefault(
        "A job with a probe, a route or an address restarts after exit 0.",
        "`restartOn: failure`, or `runToCompletion: true`",
        Job,
        lambda each: each.spec.restart_on != "always" and not job_classes.completes_on_success(each.spec, each.awaited),
    ),
    ChangedDefault(
        "Finite work on a lost machine is retried after 30 minutes instead of one. Meanwhile, a cron job skips its "
        "runs, and even a forced drain waits. `rmctl node lost` ends the wait.",
        "`onDisconnect: replace`, `requeue`, or an array's `retries`",
        Job,
        lambda each: (
            job_classes.runs_once(each.spec, each.awaited) and each.spec.requirements.on_runtime_failure != "drop"
        ),
    ),
    ChangedDefault(
        "A changed `lostSeconds` no longer shortens the wait for finite work on a lost machine.",
        "`giveUpSeconds` with the same value",
        Pool,
        lambda pool: (
            pool.spec.disconnect.give_up_seconds is None
            and DEFAULT_LOST_SECONDS != pool.spec.disconnect.lost_seconds < DEFAULT_GIVE_UP_SECONDS
        ),
    ),
    ChangedDefault(
        "Failed finite work no longer keeps its bundle's services down, so those start again.",
        "`essential: true`",
        Job,
        lambda each: (
            each.spec.requirements.essential
            and not job_classes.breaks_bundle(each.spec, each.awaited)
            and len(each.bundle.spec.jobs) > 1
        ),
    ),
    ChangedDefault(
        "An eviction allows a job its whole `stopGraceSeconds`, instead of 5 seconds.",
        "a lower `stopGraceSeconds`",
        Job,
        lambda each: each.spec.stop_grace_seconds > DEFAULT_STOP_GRACE_SECONDS,
    ),
    ChangedDefault(
        "A job's `warning` precedes every planned stop, and can delay an update or a move by up to two minutes. A "
        "0.7.0 agent does not shorten that wait to fit a deadline.",
        "a shorter `warning`, or none",
        Job,
        lambda each: each.spec.warning,
    ),
    ChangedDefault(
        "A backup replica avoids its primary's machine, **which can cost another instance.**",
        "`resiliencePolicy.sameNode: allow`",
        Bundle,
        lambda each: (policy := each.bundle.spec.resilience_policy) and "same_node" not in policy.model_fields_set,
    ),
    ChangedDefault(
        "A service with a `count` above 1 is spread over machines, **which can cost another instance.** Members "
        "without data may move at their next restart or deploy.",
        "`node` or `nodeSelector`",
        Job,
        lambda each: each.is_service and each.spec.member > 1 and not each.spec.node,
    ),
    ChangedDefault(
        "A job without GPUs avoids GPU machines when it is next placed, whatever the order of tiers and types, and so "
        "may wait for a small instance to boot.",
        "`launchTier` or `node`; on your own nodes, the tier's `packingStrategy`",
        Job,
        lambda each: each.may_get_gpu_node and not (count_gpus(each.spec.requirements) or each.spec.node),
    ),
    ChangedDefault(
        "A pool with `spendPerHour` and a type without a price is `Unpriced`, refuses changes, and launches only those "
        "unpriced types that it was running at the upgrade.",
        "`pricePerHour: 0`, which exempts the type. **Otherwise, give it its price.**",
        Pool,
        lambda pool: any(missing_prices(pool.spec)),
    ),
    ChangedDefault(
        "On a new EC2 instance, **containers can no longer use its role,** unless they have `network: host`.",
        "`MetadataOptions.HttpPutResponseHopLimit` set to 2 in a launch template",
        Pool,
        lambda pool: any(
            machine.containers and (machine.instance_profile or machine.launch_template)
            for machine in filter(None, (tier.machine for tier in pool.spec.tiers))
        ),
    ),
    ChangedDefault(
        "A port that a compose file opens only for a route is closed to all but the edge, from the job's next start "
        "after you apply the file again.",
        "the port in `ports`",
        Job,
        lambda each: each.spec.routed and job_classes.is_compose_service(each.spec),
    ),
    ChangedDefault(
        "An alert in `default` covers the whole fleet **once you apply it again.**",
        "`scope: project`, which it also needs before a Git sync or a limited token takes it over",
        Alert,
        lambda alert: alert.project == "default" and not ("scope" in alert.document or alert.spec.selector),
    ),
    ChangedDefault(
        "An alert reports whatever the overview calls a problem, and no longer a red pull request.",
        "`after`, with the conditions to report, such as `ChecksFailed` and `Conflict`",
        Alert,
        lambda alert: alert.spec.after is None,
    ),
)


def print_changed_defaults(plan: SetupPlan, server: Connection) -> None:
    """A failure only warns, because the upgrade may be what repairs the old server."""
    if plan.fleet is None or not is_older(plan.fleet.version, RELEASE):
        return
    try:
        affected = find_affected(server.call(server_api.list_resources, plan.server_data, PLURALS))
    except (HostError, ValidationError) as error:
        problem = error.problem if isinstance(error, HostError) else f"a stored {error.title} is invalid"
        warn(safe(f"cannot tell which changed defaults affect this fleet: {problem}; see the table in CHANGELOG.md"))
        return
    out()
    out(f"Changed defaults of {RELEASE} that affect this fleet's resources:{'' if affected else ' none.'}")
    for row, names in affected.items():
        _print_wrapped("- ", row.now)
        _print_wrapped("    Affects: ", abridged(names, MAX_NAMED))
        _print_wrapped("    For the old behavior: ", row.for_old_behavior)
    out("CHANGELOG.md has the other changes, and the upgrade steps.")


def find_affected(documents: Iterable[Document]) -> dict[ChangedDefault, list[str]]:
    """Return the rows that apply, with the names of their resources. Raises ValidationError."""
    resources = [resource for resource in map(_parse, documents) if not resource.deleting]
    jobs = list(_list_jobs(resources))
    subjects: dict[type, list[tuple[object, str]]] = defaultdict(list)
    for resource in resources:
        subjects[type(resource)].append((resource, qualified(resource.display_ref, resource.project)))
    subjects[Bundle] = [(each, qualified(each.bundle.display_ref, each.job.project)) for each in jobs]
    subjects[Job] = [(each, qualified(f"{each.spec.bundle}/{each.spec.entry}", each.job.project)) for each in jobs]
    names = {row: {name for each, name in subjects[row.subject] if row.applies(each)} for row in CHANGED_DEFAULTS}
    return {row: sorted(own) for row, own in names.items() if own}


def _parse(document: Document) -> ManagedResource[Any, Any]:
    kind = BY_NAME[document["kind"]]
    spec, status = kind.spec.model_validate(document["spec"]), kind.status.model_validate(document["status"])
    return from_wire(document, kind.resource, spec, status)


def _list_jobs(resources: list[ManagedResource[Any, Any]]) -> Iterator[BundleJob]:
    """Leave out node services, and the runs that are over."""
    tiers = {pool.name: pool.spec.tiers for pool in resources if isinstance(pool, Pool)}
    gpu_pools = {node.spec.pool for node in resources if isinstance(node, Node) and node.status.gpus}
    gpu_pools |= {
        name for name in tiers for tier in tiers[name] for shape in tier.candidate_instance_types if shape.gpus
    }
    bundles = {bundle.uid: bundle for bundle in resources if isinstance(bundle, Bundle)}
    jobs = [job for job in resources if isinstance(job, Job)]
    dependents = defaultdict(list)
    for job in jobs:
        for key in job.spec.after:
            dependents[job.project, EntryKey.parse(key, job.spec.bundle).bundle].append(job.spec)
    for job in jobs:
        bundle, pool = bundles.get(job.owner or ""), job.spec.pool
        if bundle is not None and bundle.status.delete_at is None:
            awaited = job_classes.awaited_entries(bundle, dependents[job.project, bundle.name])
            yield BundleJob(job, job.spec, bundle, awaited, tiers.get(pool, ()), pool in gpu_pools)


def _may_be_tied(job: Job, bundle: Bundle) -> bool:
    """Only an upgraded agent can tell whether the job has written anything. A named volume has always tied it."""
    rule, container = rule_for(job.spec, bundle), job.spec.container
    has_paths = rule.kept_files or job.status.image_volumes or (container and container.writable_directories)
    return rule.ties and bool(has_paths) and not job.spec.keeps_data


def _print_wrapped(label: str, markdown: str) -> None:
    indent = " " * (len(label) - len(label.lstrip("- ")))
    text = label + markdown.replace("**", "")
    out_lines(map(safe, textwrap.wrap(text, LINE_WIDTH, subsequent_indent=indent, break_on_hyphens=False)))
