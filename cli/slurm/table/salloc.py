"""The options of `salloc`."""

from __future__ import annotations

from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.rows import honored

SALLOC = Syntax(
    "salloc",
    "[COMMAND [ARGUMENT]...]",
    (honored("h,help usage V,version"),),
)
