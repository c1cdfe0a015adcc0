"""The state that the members of a gang share with each other, and the variables that tell each member its rank."""

from __future__ import annotations

from typing import Literal

from rmctl.resources.model import Frozen, Instant

GangStage = Literal["waiting", "joined", "placed", "prepared"]
DEFAULT_MASTER_PORT = 29500
"""PyTorch's usual port. If the variable is unset, Lightning picks a different port in each member."""


class GangProgress(Frozen):
    """How far a member has got with one of its gang's attempts."""

    size: int
    """The number of members in the current run."""
    queued_at: Instant
    """When the run began. A gang that has lost its nodes keeps this position in the backlog."""
    attempt: int = 0
    """The attempt that `stage` refers to."""
    stage: GangStage = "waiting"
    """`joined`: its earlier instances have ended, and it can be placed. `placed`: it has an allocation. `prepared`: its
    node has its image and files. The processes start once every member is prepared."""
    sigterm_at: Instant | None = None
    """When the member gets SIGTERM, if it has had its `warning`. The other members then get theirs too."""


def gang_variables(rank: int, size: int, leader_address: str, leader_port: int | None) -> dict[str, str]:
    """Return a member's environment variables, under rmctl's, torchrun's and PyTorch's names."""
    values: dict[tuple[str, ...], object] = {
        ("RM_RANK", "PET_NODE_RANK", "NODE_RANK"): rank,
        ("RM_GANG_SIZE", "PET_NNODES"): size,
        ("RM_LEADER_ADDRESS", "PET_MASTER_ADDR", "MASTER_ADDR"): leader_address,
        ("RM_LEADER_PORT", "PET_MASTER_PORT"): leader_port,
        ("MASTER_PORT",): leader_port or DEFAULT_MASTER_PORT,
    }
    return {name: str(value) for names, value in values.items() if value is not None for name in names}
