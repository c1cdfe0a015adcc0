"""Tracks the rollout of a template's current generation across the bundles and node services that use it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from rmctl.controllers.workloads.expansion.bundle_jobs import template_names
from rmctl.controllers.workloads.expansion.service_jobs import template_name
from rmctl.resources import conditions
from rmctl.resources.kinds.bundle import Bundle, BundleStatus
from rmctl.resources.kinds.node_service import PROJECT, NodeService, NodeServiceStatus
from rmctl.resources.kinds.template import Template
from rmctl.resources.names import Ref
from rmctl.resources.reasons import PROTECTED
from rmctl.resources.resource import Status

Stage = Literal["rolling", "paused", "protected", "halted", "done"]


def stage_of(user: Bundle | NodeService, template: Template) -> Stage:
    used = template_names(user.spec) if isinstance(user, Bundle) else (template_name(user.name, user.spec),)
    if user.deleting or template.name not in used:
        return "done"
    if user.status.templates.get(template.name) != template.generation:
        return "rolling"
    return _stage(user.status)


def templates_to_enqueue(
    user: Bundle | NodeService, status: BundleStatus | NodeServiceStatus, templates: Sequence[Template] = ()
) -> tuple[Ref, ...]:
    """Return the templates to enqueue when a bundle's or node service's status is replaced by `status`.

    A template may have thousands of users, and reads all of them when reconciled. For normal progress, it is therefore
    enqueued only by the user that it is waiting for.
    """
    before, project = user.status, user.project or PROJECT
    if not (before.templates or status.templates or templates):
        return ()
    stages = {_stage(before), _stage(status)}
    names = {name for name in before.templates if user.deleting or name not in status.templates}
    if len(stages) > 1 or before.templates != status.templates or protection_wait(before) != protection_wait(status):
        names |= {template.name for template in templates if template.status.awaited == str(user.ref)}
        names |= set(status.templates) if stages & {"paused", "protected", "halted"} else set()
    if find_failing_probe(before) != find_failing_probe(status):
        names |= set(status.templates)
    return tuple(Ref("template", name, project) for name in sorted(names))


def protection_wait(status: BundleStatus | NodeServiceStatus) -> str:
    """Return the message of a user that is waiting for nothing but a protection, or an empty string."""
    ready = conditions.find(status.conditions, "Ready")
    return ready.message if ready is not None and ready.reason == PROTECTED else ""


def find_failing_probe(status: Status) -> str | None:
    failing = conditions.find(status.conditions, "ProbeFailing")
    return failing.message if failing is not None and failing.status == "True" else None


def _stage(status: BundleStatus | NodeServiceStatus) -> Stage:
    if status.rollout.halt is not None:
        return "halted"
    if status.rollout.is_paused:
        return "paused"
    if not status.rollout.is_active:
        trial = conditions.find(status.conditions, "ProbeFailing")
        return "rolling" if trial is not None and trial.status == "Unknown" else "done"
    return "protected" if protection_wait(status) else "rolling"
