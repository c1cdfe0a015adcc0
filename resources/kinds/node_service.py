"""Node service: one copy of a job on every node that it selects."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Annotated, ClassVar, Literal

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.defaults import pool_of
from rmctl.resources.errors import InvalidField
from rmctl.resources.kinds.alert import valid_selector
from rmctl.resources.kinds.job_entry import REFUSED_FIELDS, PartialRequirements, Work
from rmctl.resources.kinds.rollout import RolloutProgress, UpdatePolicy
from rmctl.resources.model import Frozen, Int, Number, Text, Timestamp
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.resource import Resource, Spec, Status
from rmctl.resources.selectors import Selector, parse

PROJECT = "default"
"""The project of the jobs, templates and secrets of all node services."""
SERVICES_FINALIZER = "rmctl/services"
"""Stays on a node that is being deleted until the node services there have stopped."""
NEVER_DROPPED = '"drop" is for jobs that end; a node service is always restarted'
OTHERS = "a node service has one job on each node, and no others to relate it to"


class ServiceJob(Work):
    """A job entry without a name, a schedule, or rules about other jobs."""

    template: Text | None = None
    """The template in project `default` that supplies the fields this job omits. Defaults to the template named like
    the service, if there is one."""
    restart_on: Literal["always"] = "always"
    """A node service is restarted after every exit."""
    requirements: PartialRequirements = PartialRequirements()
    """The resources that the job needs on each node. `essential`, `maxRestartsPerHour` and `onRuntimeFailure: drop` are
    not allowed. If set, it replaces the template's `requirements`, except that `requiredCapacity` is still
    inherited."""

    @model_validator(mode="after")
    def _always_restarted(self) -> ServiceJob:
        asked = self.requirements
        if asked.on_runtime_failure == "drop":
            raise InvalidField("requirements.onRuntimeFailure", NEVER_DROPPED)
        if asked.max_restarts_per_hour is not None:
            raise InvalidField("requirements.maxRestartsPerHour", "a node service is restarted without a limit")
        if asked.essential is not None:
            raise InvalidField("requirements.essential", "a failing node service breaks nothing else")
        return self


class Update(UpdatePolicy):
    """How a change is rolled out to the nodes."""

    ready_timeout_seconds: Annotated[Number, Field(gt=0)] | None = None
    """The rollout stops if the updated jobs that it is waiting for are not ready within this time. If unset, it waits
    indefinitely."""


class NodeServiceSpec(Spec):
    """A job that runs on every selected node, including nodes that join later."""

    refused_fields: ClassVar[Mapping[str, str]] = {
        **REFUSED_FIELDS,
        "schedule": "a node service always runs; put jobs with a schedule into a bundle",
        "runtocompletion": "a node service always runs; put jobs that have an end into a bundle",
        "count": "a node service has one job on each node",
        "jobname": "jobs of a node service are named after their nodes; remove the field",
        "node": 'spec.nodes selects the nodes by their labels, as in nodes: "disk=ssd"',
        **dict.fromkeys(("colocatewith", "separatefrom", "exclusive", "singleuse"), OTHERS),
    }
    pools: Literal["all"] | None = None
    """`all` selects the nodes of every pool. Cannot be combined with `pool`."""
    pool: Annotated[Text, Field(min_length=1)] | None = Field(
        default_factory=lambda given: pool_of("node-service", given) or None
    )
    """The pool whose nodes run the job. Defaults to `default` unless `pools` is set."""
    tiers: tuple[Text, ...] = ()
    """Restricts the service to these tiers. Empty means all tiers."""
    nodes: Annotated[Text, AfterValidator(valid_selector)] = ""
    """A label selector that restricts the service to matching nodes, such as `disk=ssd`. Empty means all nodes."""
    lifecycle: Literal["eager"] = "eager"
    """When the job starts. `eager`, the only value, starts it as soon as a node is selected."""
    update: Update = Update()
    """How a change is rolled out to the nodes."""
    restarted_at: Timestamp | None = None
    """Set by `rmctl restart`. A later time restarts the jobs, as a rollout."""
    job: ServiceJob
    """The job that each selected node runs."""

    @model_validator(mode="before")
    @classmethod
    def _null_pool_is_omitted(cls, document: object) -> object:
        """Otherwise `pool: null` would select every pool until the spec is stored without its nulls."""
        if isinstance(document, dict) and document.get("pool") is None:
            return {name: value for name, value in document.items() if name != "pool"}
        return document

    @model_validator(mode="after")
    def _one_way_to_name_pools(self) -> NodeServiceSpec:
        if self.pool is not None and self.pools is not None:
            raise ValueError("expected either pool: NAME or pools: all")
        return self

    def selects(self, pool: str, tier: str, labels: Mapping[str, str]) -> bool:
        """Whether a node gets the job. `tier` is the fixed one of the pool for a node that names none."""
        return (
            self.pool in (None, pool)
            and (not self.tiers or tier in self.tiers)
            and _selector(self.nodes).matches(labels)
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
    """The message of `halt`. While it is set, only nodes that join receive the new version."""


class Needs(Frozen):
    """The resources that the job takes on each node."""

    capacity_milli: Int = 0
    """CPU capacity, in thousandths of a vCPU."""
    cores: Int = 0
    """Whole cores."""
    memory_mib: Annotated[Int, Field(alias="memoryMiB")] = 0
    """Memory."""
    ports: tuple[Text, ...] = ()
    """Host ports."""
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
    """The image digest of the current version, if the job names its image by a tag."""
    templates: dict[Text, Int] = Field(default_factory=dict)
    """The generation of the template that this status is based on, by name."""
    needs: Needs | None = None
    """The resources that the job takes on each node, with its template applied. Nodes hold them free for the service.
    Unset until the first reconcile."""


class NodeService(Resource[NodeServiceSpec, NodeServiceStatus]):
    """A node service as it was read."""


@lru_cache(256)
def _selector(text: str) -> Selector:
    return parse(text)


def job_name_on(service: str, node: str) -> str:
    """The name of the job of a service on a node."""
    return f"{service}.primary.{node}"


def owner_on(service: str, node: str) -> str:
    """The same job as the placer names it."""
    return f"{PROJECT}/{job_name_on(service, node)}"
