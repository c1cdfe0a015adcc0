"""Node service: one copy of a job on every node that it selects."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Annotated, ClassVar, Literal

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.defaults import pool_of
from rmctl.resources.kinds.alert import valid_selector
from rmctl.resources.kinds.job_entry import REFUSED_FIELDS, PartialRequirements, Work
from rmctl.resources.model import Frozen, Int, Text, Timestamp
from rmctl.resources.resource import Resource, Spec, Status
from rmctl.resources.selectors import Selector, parse

PROJECT = "default"
"""The project of the jobs, templates and secrets of all node services."""
SERVICES_FINALIZER = "rmctl/services"
"""Stays on a node that is being deleted until the node services there have stopped."""
NEVER_DROPPED = '"drop" is for jobs that end; a node service is always restarted'
OTHERS = "a node service has one job on each node, and no others to relate it to"


class ServiceJob(Work):
    """A job entry without a name, a schedule, and rules about other jobs."""

    template: Text | None = None
    restart_on: Literal["always"] = "always"
    requirements: PartialRequirements = PartialRequirements()

    @model_validator(mode="after")
    def _always_restarted(self) -> ServiceJob:
        asked = self.requirements
        if asked.on_runtime_failure == "drop":
            raise ValueError(f"requirements.onRuntimeFailure: {NEVER_DROPPED}")
        if asked.max_restarts_per_hour is not None:
            raise ValueError("requirements.maxRestartsPerHour: a node service is restarted without a limit")
        if asked.essential is not None:
            raise ValueError("requirements.essential: a failing node service breaks nothing else")
        return self


class Update(Frozen):
    """How a change reaches the nodes."""

    max_unavailable: Annotated[Int, Field(ge=1, le=10_000)] = 1
    """So many nodes at a time; the next ones when these are ready."""


class NodeServiceSpec(Spec):
    """The nodes, and the job that each of them gets."""

    refused_fields: ClassVar[Mapping[str, str]] = {
        **REFUSED_FIELDS,
        "schedule": "a node service always runs; put jobs with a schedule into a bundle",
        "count": "a node service has one job on each node",
        "jobname": "jobs of a node service are named after their nodes; remove the field",
        "node": 'spec.nodes selects the nodes by their labels, as in nodes: "disk=ssd"',
        **dict.fromkeys(("colocatewith", "separatefrom", "exclusive", "singleuse"), OTHERS),
    }
    pools: Literal["all"] | None = None
    pool: Annotated[Text, Field(min_length=1)] | None = Field(
        default_factory=lambda given: pool_of("node-service", given) or None
    )
    tiers: tuple[Text, ...] = ()
    """Tiers of the pool; none means all."""
    nodes: Annotated[Text, AfterValidator(valid_selector)] = ""
    """A label selector; an empty one selects every node."""
    lifecycle: Literal["eager"] = "eager"
    update: Update = Update()
    restarted_at: Timestamp | None = None
    """Set by `rmctl restart`."""
    job: ServiceJob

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
    """A node on which the job does not run, and why."""

    node: str
    reason: str


class ServiceRollout(Frozen):
    """How far the present version has got."""

    target: str = ""
    """The fingerprint of the version."""
    updating: tuple[str, ...] = ()
    """Jobs that were ready before they got it, and are not yet again; all jobs if none was ready."""
    failed: str = ""
    """The first node on which it failed, and how. Only nodes that join are given this version then."""


class Needs(Frozen):
    """What the job takes on each node, with the defaults of its template."""

    capacity_milli: Int = 0
    cores: Int = 0
    memory_mib: Annotated[Int, Field(alias="memoryMiB")] = 0
    ports: tuple[Text, ...] = ()
    labels: tuple[Text, ...] = ()
    """Labels that a node must have."""


class NodeServiceStatus(Status):
    """`desired` counts the selected nodes, `running` those whose job is ready, `updated` those with the new version."""

    desired: Int = 0
    running: Int = 0
    updated: Int = 0
    waiting: tuple[WaitingNode, ...] = ()
    """The first nodes on which the job does not run."""
    rollout: ServiceRollout = ServiceRollout()
    needs: Needs | None = None
    """None until the first pass."""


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
