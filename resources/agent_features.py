"""The features that older agents lack, each of which an agent reports as a driver."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from rmctl.resources.records.copies import VOLUMES_DRIVER

if TYPE_CHECKING:  # the agent does not load the models
    from rmctl.resources.kinds.job import JobSpec

BATCH = "batch"
CONTROL = "control"
CONTAINER_OPTIONS = "container-options"
CONTAINER_LIMITS = "container-limits"
ENV_REFERENCES = "env-references"
STREAMS = "streams"
TRAFFIC = "traffic"
TOO_OLD_FOR_BATCH = "RM_AGENT_TOO_OLD_FOR_BATCH"


class AgentFeature(NamedTuple):
    driver: str
    is_needed_by: Callable[[JobSpec], bool]
    description: str | None
    """Completes "support for …" in the advice to upgrade an agent. Without it, messages name the driver."""
    marker: str | None = None
    """A variable in the start command that makes an older agent reject it, because its prefix is reserved.

    Placement alone is not enough: a job can be assigned to a cloud instance before its agent has reported its drivers.
    """


AGENT_FEATURES = (
    AgentFeature(BATCH, lambda spec: spec.needs_batch_agent, "batch jobs", TOO_OLD_FOR_BATCH),
    AgentFeature(CONTROL, lambda spec: spec.warning is not None, "warning signals"),
    AgentFeature(
        "container-groups",
        lambda spec: spec.container is not None and bool(spec.container.group_add),
        "container.groupAdd",
        "RM_AGENT_TOO_OLD_FOR_CONTAINER_GROUPS",
    ),
    AgentFeature(
        CONTAINER_LIMITS,
        lambda spec: spec.container is not None and spec.container.has_limits,
        "CPU and process limits",
        "RM_AGENT_TOO_OLD_FOR_CONTAINER_LIMITS",
    ),
    AgentFeature(
        CONTAINER_OPTIONS,
        lambda spec: spec.needs_container_options,
        "container options",
        "RM_AGENT_TOO_OLD_FOR_CONTAINER_OPTIONS",
    ),
    AgentFeature(ENV_REFERENCES, lambda spec: spec.has_secrets_in_env, "secret references in env"),
    AgentFeature(
        "http-probes",
        lambda spec: any(probe is not None and probe.has_http_options for probe in (spec.readiness, spec.liveness)),
        "HTTPS and headers in probes",
        "RM_AGENT_TOO_OLD_FOR_HTTP_PROBES",
    ),
    AgentFeature(
        STREAMS, lambda spec: bool(spec.interactive or spec.writable_directory), "interactive jobs and file copies"
    ),
    AgentFeature(TRAFFIC, lambda spec: spec.needs_traffic_agent, "port ranges, ${replica.state} and reloaded secrets"),
    AgentFeature(VOLUMES_DRIVER, lambda spec: bool(spec.used_volumes), None),
)
FEATURE_DRIVERS = tuple(feature.driver for feature in AGENT_FEATURES)
FEATURE_DESCRIPTIONS = {feature.driver: feature.description for feature in AGENT_FEATURES if feature.description}
FEATURE_MARKERS = {feature.marker: feature for feature in AGENT_FEATURES if feature.marker}
