"""Determines whether a node's cloud instance is shutting down or off, by asking the provider once its agent is gone.

An instance that is shutting down still runs its jobs, even after its agent has disconnected: the operating system stops
the agent first, and then gives each job its grace period.
"""

from __future__ import annotations

from dataclasses import dataclass

from rmctl.controllers.cloud.effect_keys import LAUNCH_KEY
from rmctl.controllers.cloud.provider_requests import (
    ENDED_ANNOTATION,
    POWERED_OFF,
    SHUTTING_DOWN,
    STOPPED,
    UNLISTED,
    check_effect,
)
from rmctl.controllers.kinds.node import machine
from rmctl.controllers.kinds.node.phases import Liveness
from rmctl.controllers.kinds.node.view import ObservedNode
from rmctl.resources.kinds.cloud_traits import traits_of
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.effect_kinds import CHECK_MACHINE


@dataclass(frozen=True)
class Shutdown:
    has_begun: bool = False
    is_over: bool = False
    """No job can still be running on the node."""
    reclaimed: bool = False
    """The shutdown was not started by rmctl, nor from within the instance."""
    check: Effect | None = None
    """The effect that asks the provider, for as long as its answer matters."""
    is_stopped: bool = False
    """The instance was stopped at its provider. It keeps its disk, and may be started again."""
    is_unlisted: bool = False


def assess(node: Node, view: ObservedNode, liveness: Liveness) -> Shutdown:
    """Assess the node's instance. `liveness` is what its heartbeats alone show, and a connected agent always wins."""
    launch, facts = view.effects.get(LAUNCH_KEY), view.facts
    if launch is None or not launch.final or facts is None:
        return Shutdown()
    trusts_listings = not traits_of(node.spec.provider).has_incomplete_listings
    # A launch is also rejected if its instance was never listed, although this agent shows that there was one.
    is_confirmed = machine.is_gone(view.effects) if trusts_listings else machine.is_termination_confirmed(view.effects)
    if liveness.phase == "running" and (facts.connected or not is_confirmed):
        return Shutdown(is_confirmed)
    region = launch.request.get("region", "")
    check = check_effect(node.spec.provider, facts.last_heartbeat, node.name, region, launch.external_ref or "")
    answer = view.effects.get(check.key)
    code = None if answer is None else answer.code
    is_audited = liveness.abandoned and ENDED_ANNOTATION in node.annotations
    is_off = is_audited or code == POWERED_OFF or (answer is not None and answer.state == "applied")
    is_off |= is_confirmed and not trusts_listings
    has_begun = is_confirmed or is_off or code == SHUTTING_DOWN or node.status.reclaimed
    has_jobs = any(allocation.owner.kind == "job" for allocation in view.job_allocations)
    is_over = is_off or ((has_begun or machine.is_gone(view.effects)) and not has_jobs)
    reclaimed = node.status.reclaimed or (has_begun and node.status.terminate is None and code != POWERED_OFF)
    return Shutdown(
        has_begun,
        is_over,
        reclaimed,
        None if is_over else check,
        is_stopped=code == STOPPED,
        is_unlisted=code == UNLISTED,
    )


def obsolete_checks(shutdown: Shutdown, effects: machine.Effects) -> tuple[str, ...]:
    """Return the keys of the open checks whose answer no longer matters."""
    wanted = None if shutdown.check is None else shutdown.check.key
    checks = (effect for effect in effects.values() if effect.kind == CHECK_MACHINE and effect.key != wanted)
    return tuple(check.key for check in checks if not (check.final or check.cancelled))
