"""The options and format fields of `squeue`."""

from __future__ import annotations

from rmctl.cli.slurm import values
from rmctl.cli.slurm.jobs import parse_references, parse_states
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.rows import honored

SQUEUE = Syntax(
    "squeue",
    "",
    (
        honored("j,jobs=", parse_references),
        honored("u,user= n,name= p,partition=", values.words),
        honored("t,states=", parse_states),
        honored("o,format= h,noheader me help usage V,version"),
    ),
    {"--format": (honored("%i %j %u %P %T %t %M %l %D %R"),)},
)
