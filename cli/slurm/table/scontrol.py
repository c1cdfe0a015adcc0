"""The options of `scontrol`."""

from __future__ import annotations

from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.rows import honored

COMMANDS = "show hostnames [LIST] | show job ID | show config | requeue ID | update JobId=ID TimeLimit=[+|-]TIME"
SCONTROL = Syntax(
    "scontrol",
    COMMANDS,
    (honored("h,help usage V,version"),),
)
