"""The options of `sbatch`."""

from __future__ import annotations

from rmctl.cli.slurm import values
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table import job
from rmctl.cli.slurm.table.rows import honored

SBATCH = Syntax(
    "sbatch",
    "[SCRIPT [ARGUMENT]...]",
    (
        *job.RESOURCES,
        *job.SUBMISSION,
        *job.WITHOUT_EFFECT,
        *job.UNSUPPORTED,
        honored("export= wrap= o,output= e,error= parsable h,help usage V,version"),
        honored("open-mode=", values.open_mode),
        honored("a,array=", values.indexes, "each task has one node, and none has the array's own `SLURM_JOB_ID`"),
        honored("requeue no-requeue", str, "by default, a job is not rerun after a node failure"),
    ),
)
