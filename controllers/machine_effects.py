"""The launch and the termination of a node's instance, as the node controller, the audit and `why` read them."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.resources.records.effect import EffectRecord

LAUNCH_KEY = "run/1"
"""A node has one instance. After a failed launch, its jobs get another node."""
TERMINATION_PREFIX = "terminate/"
END_CODE_ANNOTATION, END_MESSAGE_ANNOTATION = "rmctl/machine-end-code", "rmctl/machine-end-message"
"""The provider's reason why a node's instance ended, if it gave one."""
ZONE_ANNOTATION = "rmctl/machine-zone"
"""The zone that the provider chose, for a node whose zone was unknown at the launch."""
CONSOLE_EVENT = "MachineConsole"
"""An event of the pool, since it has to outlive the node. Its payload has `node`, `tier` and `lines`."""


def termination_number(effect: EffectRecord) -> int:
    return int(effect.key.removeprefix(TERMINATION_PREFIX))


def last_termination(effects: Iterable[EffectRecord]) -> EffectRecord | None:
    """There are several if one was rejected, as earlier releases did after a refusal."""
    terminations = (effect for effect in effects if effect.key.startswith(TERMINATION_PREFIX))
    return max(terminations, key=termination_number, default=None)
