"""Node service: runs one replica of a job on every selected node."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, ClassVar, Literal

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.defaults import pool_of
from rmctl.resources.errors import InvalidField
from rmctl.resources.field_uses import Declared, Use
from rmctl.resources.kinds.job_entry import REFUSED_FIELDS, JobEntry, PartialRequirements, Work
from rmctl.resources.kinds.rollout import RolloutProgress, UpdatePolicy
from rmctl.resources.kinds.version_record import VersionRecord
from rmctl.resources.model import Frozen, Instant, Int, Number, Text, Timestamp
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.resource import ManagedResource, Spec, Status
from rmctl.resources.selectors import parse, valid_selector

PROJECT = "default"
"""The project that holds the jobs, templates and secrets of all node services."""
SERVICES_FINALIZER = "rmctl/services"
"""Delays a node's deletion until its node services have stopped."""
NEVER_DROPPED = '"drop" is not allowed: a node service is always restarted'
SINGLE_JOB_PER_NODE = "not supported: a node service runs a single job on each node"


class ServiceJob(Work):
    """A job entry without a name, a schedule, or placement rules relative to other jobs."""

    mirrors = (JobEntry,)
    template: Text | None = None
    """The template in the `default` project that supplies the fields this job omits. Defaults to the template with the
    same name as the service, if one exists."""
    restart_on: Literal["always"] = "always"
    """A node service is restarted after every exit."""
    requirements: PartialRequirements = PartialRequirements()
    """The resources that the job needs on each node. `essential`, `maxRestartsPerHour`, `afterRestartLimit` and
    `onRuntimeFailure: drop` are not allowed. If set, it replaces the template's `requirements`, except that
    `requiredCapacity` is still inherited."""

    @model_validator(mode="after")
    def _always_restarted(self) -> ServiceJob:
        requirements = self.requirements
        if requirements.on_runtime_failure == "drop":
            raise InvalidField("requirements.onRuntimeFailure", NEVER_DROPPED)
        if requirements.max_restarts_per_hour is not None:
            raise InvalidField("requirements.maxRestartsPerHour", "not supported: a node service has no restart limit")
        if requirements.after_restart_limit is not None:
            raise InvalidField("requirements.afterRestartLimit", "not supported: a node service has no restart limit")
        if requirements.essential is not None:
            raise InvalidField("requirements.essential", "not supported: a node service is not part of a bundle")
        return self


class Update(UpdatePolicy):
    """How a change is rolled out to the nodes."""

    ready_timeout_seconds: Annotated[Number, Field(gt=0)] | None = None
    """The rollout halts if the updated jobs do not become ready within this time. If unset, there is no timeout."""


class NodeServiceSpec(Declared, Spec):
    """A job that runs on every selected node, including nodes that join later."""

    refused_fields: ClassVar[Mapping[str, str]] = {
        **REFUSED_FIELDS,
        "schedule": "a node service runs continuously; use a bundle for cron jobs",
        **dict.fromkeys(
            ("runtocompletion", "tasks", "timelimitseconds"),
            "a node service runs continuously; use a bundle for jobs that run to completion",
        ),
        "files": "a node service gets its files from a template; move the field there, and set job.template",
        "count": "a node service runs exactly one job per node; remove the field",
        "jobname": "a node service's jobs are named after their nodes; remove the field",
        **dict.fromkeys(("node", "nodeselector"), 'use spec.nodes to select nodes by label, as in nodes: "disk=ssd"'),
        **dict.fromkeys(("colocatewith", "separatefrom", "exclusive", "singleuse"), SINGLE_JOB_PER_NODE),
    }
    pools: Annotated[Literal["all"] | None, Use("live", "revert")] = None
    """`all` selects the nodes of every pool. Cannot be combined with `pool`."""
    pool: Annotated[Annotated[Text, Field(min_length=1)] | None, Use("live", "revert")] = Field(
        default_factory=lambda data: pool_of("node-service", data) or None
    )
    """The pool whose nodes run the job. Defaults to `default` unless `pools` is set."""
    tiers: Annotated[tuple[Text, ...], Use("live", "keepInRollout")] = ()
    """Restricts the service to these tiers. Empty means all tiers."""
    nodes: Annotated[Text, AfterValidator(valid_selector), Use("live", "keepInRollout")] = ""
    """A label selector that restricts the service to matching nodes, such as `disk=ssd`. Empty means all nodes."""
    lifecycle: Annotated[Literal["eager"], Use("live", "revert")] = "eager"
    """When the job starts. `eager`, the only value, starts it as soon as a node is selected."""
    update: Annotated[Update, Use("live", "revert")] = Update()
    """How a change is rolled out to the nodes."""
    restarted_at: Annotated[Timestamp | None, Use("request", "keep")] = None
    """Set by `rmctl restart`. A later time triggers a rolling restart of the jobs."""
    job: Annotated[ServiceJob, Use("mayRestart", "revert")]
    """The job that each selected node runs."""
    proxy: Annotated[Text | None, Use("nextStart", "revert")] = None
    """Set by the edge on its own services: `http`, or a port such as `9000/udp`."""

    @model_validator(mode="before")
    @classmethod
    def _null_pool_is_omitted(cls, document: object) -> object:
        """Treat `pool: null` as omitted. Otherwise it would select every pool until the spec is stored."""
        if isinstance(document, dict) and document.get("pool") is None:
            return {name: value for name, value in document.items() if name != "pool"}
        return document

    @model_validator(mode="after")
    def _one_way_to_name_pools(self) -> NodeServiceSpec:
        if self.pool is not None and self.pools is not None:
            raise ValueError("expected either pool: NAME or pools: all")
        return self

    def selects(self, pool: str, tier: str, labels: Mapping[str, str]) -> bool:
        """Return True if the service runs on the node. For a node without a tier, pass the pool's fixed tier."""
        return (
            self.pool in (None, pool) and (not self.tiers or tier in self.tiers) and parse(self.nodes).matches(labels)
        )


class WaitingNode(Frozen):
    """A selected node on which the job is not running."""

    node: str
    """The name of the node."""
    reason: str
    """Why the job is not running there."""


class ServiceRollout(RolloutProgress):
    """The progress of the latest change."""

    updating: tuple[str, ...] = ()
    """The names of the jobs in `awaited`."""
    failed: str = ""
    """The message from `halt`. While it is set, only newly joined nodes receive the new version."""


class Needs(Frozen):
    """The resources that the job uses on each node."""

    capacity_milli: Int = 0
    """CPU capacity, in thousandths of a vCPU."""
    cores: Int = 0
    """The number of whole cores."""
    memory_mib: Annotated[Int, Field(alias="memoryMiB")] = 0
    """The amount of memory."""
    resources: dict[str, int] | None = None
    """The amounts of counted resources."""
    ports: tuple[Text, ...] = ()
    """The host ports."""
    labels: tuple[Text, ...] = ()
    """Labels that a node must have."""


class NodeServiceStatus(Status):
    """The observed state of a node service."""

    desired: Int = 0
    """The number of selected nodes."""
    running: Int = 0
    """The number of nodes whose job is ready."""
    updated: Int = 0
    """The number of nodes that have the current version."""
    waiting: tuple[WaitingNode, ...] = ()
    """The first 20 selected nodes on which the job is not running."""
    rollout: ServiceRollout = ServiceRollout()
    """The progress of the latest change."""
    images: tuple[ImagePin, ...] = ()
    """The resolved image digest for the current version, if the job refers to its image by tag."""
    versions: tuple[VersionRecord, ...] | None = None
    """The recent versions of the job, newest first. Empty or unset until the first change or crash loop."""
    templates: dict[Text, Int] = Field(default_factory=dict)
    """The generation of the template that this status is based on, by name."""
    restarted_at: Instant | None = None
    """The latest `spec.restartedAt` so far, even if a later change has removed it from the spec."""
    needs: Needs | None = None
    """The resources that the job uses on each node, with its template applied. Nodes set them aside for the service.
    Unset until the first reconcile."""

    def is_bystander(self, generation: int) -> bool:
        return self.rollout.is_bystander(generation)


class NodeService(ManagedResource[NodeServiceSpec, NodeServiceStatus]):
    """A node service resource."""


def job_name_on(service: str, node: str) -> str:
    """Return the name of the service's job on a node."""
    return f"{service}.primary.{node}"


def owner_on(service: str, node: str) -> str:
    """Return the placer's owner name for the service's job on a node."""
    return f"{PROJECT}/{job_name_on(service, node)}"
