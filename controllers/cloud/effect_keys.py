"""Keys and annotations for instance launches and terminations, shared by the node controller, audit and `why`."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.resources.records.effect import EffectRecord

LAUNCH_KEY = "run/1"
"""Each node is launched only once. After a failed launch, its jobs are assigned to another node."""
TERMINATION_PREFIX = "terminate/"
END_CODE_ANNOTATION, END_MESSAGE_ANNOTATION = "rmctl/machine-end-code", "rmctl/machine-end-message"
"""The provider's reason for terminating the node's instance, if it reported one."""
ZONE_ANNOTATION = "rmctl/machine-zone"
"""The zone that the provider chose, if the zone was unknown at launch time."""
BOOT_NOTE_ANNOTATION = "rmctl/machine-boot-note"
"""What the provider's listing says against the assumption that the instance is booting."""
CONSOLE_EVENT = "MachineConsole"
"""Recorded on the pool, since it must outlive the node. The payload has `node`, `tier` and `lines`."""


def termination_number(effect: EffectRecord) -> int:
    return int(effect.key.removeprefix(TERMINATION_PREFIX))


def last_termination(effects: Iterable[EffectRecord]) -> EffectRecord | None:
    """Return the latest termination. There can be several, because earlier releases retried under a new key."""
    terminations = (effect for effect in effects if effect.key.startswith(TERMINATION_PREFIX))
    return max(terminations, key=termination_number, default=None)
