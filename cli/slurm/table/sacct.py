"""The options and format fields of `sacct`."""

from __future__ import annotations

import re

from rmctl.cli.slurm import values
from rmctl.cli.slurm.jobs import parse_references
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.rows import honored

SACCT = Syntax(
    "sacct",
    "",
    (
        honored("j,jobs=", lambda text: parse_references(re.sub(r"[^,]*\.[^,]*", "", text)), "steps are not recorded"),
        honored("u,user= name= o,format=", values.words),
        honored("S,starttime= E,endtime=", values.instant),
        honored("X,allocations a,allusers M,clusters= n,noheader P,parsable2 h,help usage V,version"),
    ),
    {
        "--format": (
            honored("""JobID JobIDRaw JobName User Account Partition State Reason ExitCode Elapsed TimeLimit Start End
                NNodes AllocCPUS NodeList"""),
        )
    },
)
