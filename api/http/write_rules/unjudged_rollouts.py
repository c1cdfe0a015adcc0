"""Warns of an `update.haltOnErrors` that cannot take effect."""

from __future__ import annotations

from rmctl.api.http.queries import WriteOptions
from rmctl.controllers.workloads.rollout.inputs import RolloutOrigin, policy_of
from rmctl.resources.kinds.bundle import Bundle


def warn_of_unjudged_rollout(bundle: Bundle, options: WriteOptions) -> list[str]:
    update = bundle.spec.update
    if not update.halt_on_errors or update.canary:
        return []
    origin = RolloutOrigin(guarded=options.undo_timeout_seconds is not None)
    if policy_of(bundle, origin, ()).min_ready_seconds:
        return []
    unless = " without --undo-on-failure" if update.min_ready_seconds is None else ""
    warning = (
        f"update.haltOnErrors has no effect{unless}, because requests are judged only while a rollout waits: "
        "set update.minReadySeconds, for example to 30, or update.canary"
    )
    return [warning]
