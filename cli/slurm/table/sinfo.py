"""The options and format fields of `sinfo`."""

from __future__ import annotations

from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.rows import honored

SINFO = Syntax(
    "sinfo",
    "",
    (honored("o,format= h,noheader help usage V,version"),),
    {"--format": (honored("%P %a %l %D %t %N"),)},
)
