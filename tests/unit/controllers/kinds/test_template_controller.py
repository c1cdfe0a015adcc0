"""A stored template is always valid, and is ready once the bundles that use it have rolled it out."""

from __future__ import annotations

from dataclasses import replace

from rmctl.controllers.kinds.template import TemplateController
from rmctl.controllers.runtime.decision import Facts
from rmctl.controllers.workloads.rollout.template_progress import templates_to_enqueue
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.bundle import Bundle, BundleSpec, BundleStatus, Rollout
from rmctl.resources.kinds.rollout import GroupProgress, Halt
from rmctl.resources.kinds.template import Template, TemplateSpec, TemplateStatus
from rmctl.resources.names import Ref
from tests.support.builders import a_bundle, a_job_entry


def a_template(status: TemplateStatus | None = None, generation: int = 1) -> Template:
    spec = TemplateSpec.model_validate({"images": ["i:1", "i:2"]})
    return Template(Ref("template", "encode", "default"), "t", generation, 1, spec, status or TemplateStatus())


def test_unused_template_is_ready() -> None:
    decision = TemplateController().decide(a_template(), (), Facts(now=0))
    assert decision.enqueue == ()
    assert decision.status == TemplateStatus(
        observed_generation=1,
        images=("i:1", "i:2"),
        conditions=(condition("Ready", True, "Valid", "is valid and lists 2 images"),),
    )


def a_user(name: str, generation: int, rollout: Rollout) -> Bundle:
    spec = BundleSpec.model_validate(a_bundle(a_job_entry(template="encode")))
    status = BundleStatus(observed_generation=1, templates={"encode": generation}, rollout=rollout)
    return Bundle(Ref("bundle", name, "default"), name, 1, 1, spec, status)


def test_template_waits_for_its_users_and_is_enqueued_by_the_awaited_one_or_a_halt() -> None:
    rolling = Rollout(groups={"web": GroupProgress(version="v")})
    users = [a_user("a", 2, rolling), a_user("b", 1, Rollout()), a_user("c", 2, Rollout())]
    status = TemplateController().decide(a_template(generation=2), users, Facts(now=0)).status
    assert isinstance(status, TemplateStatus)
    ready = condition("Ready", False, "RollingOut", "is being rolled out to bundle/a and 1 more")
    assert status.conditions == (ready.because_of(Ref("bundle", "a", "default")),)
    template, done = a_template(status, 2), users[2].status
    assert [templates_to_enqueue(user, done, [template]) for user in users] == [(), (template.ref,), ()]
    halted = rolling.model_copy(update={"halt": Halt(reason="Failed", job="a.primary.web", message="exit 1")})
    assert templates_to_enqueue(users[0], a_user("a", 2, halted).status, [template]) == (template.ref,)


def test_a_template_without_images_to_prefetch_does_not_mention_images() -> None:
    template = replace(a_template(), spec=TemplateSpec.model_validate({"image": "shop:1"}))
    (ready,) = TemplateController().decide(template, (), Facts(now=0)).status.conditions
    assert ready.message == "is valid"
