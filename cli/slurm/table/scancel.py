"""The options of `scancel`."""

from __future__ import annotations

from rmctl.cli.slurm import values
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.rows import honored

SCANCEL = Syntax(
    "scancel",
    "[ID]...",
    (
        honored("s,signal=", values.signal_name, "goes to the steps, or with `--batch` to the script"),
        honored("u,user= n,name=", values.words),
        honored("b,batch M,clusters= help usage V,version"),
    ),
)
