"""The options of `sbatch`."""

from __future__ import annotations

from rmctl.cli.slurm import values
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table import job
from rmctl.cli.slurm.table.rows import honored, ignored, refused

SBATCH = Syntax(
    "sbatch",
    "[SCRIPT [ARGUMENT]...]",
    (
        *job.RESOURCES,
        *job.SUBMISSION,
        *job.WITHOUT_EFFECT,
        *job.UNSUPPORTED,
        honored("export= wrap= o,output= e,error= parsable Q,quiet h,help usage V,version"),
        honored("open-mode=", values.open_mode),
        honored("a,array=", values.indexes, "each task has one node, and none has the array's own `SLURM_JOB_ID`"),
        honored("requeue no-requeue", str, "by default, a job is not rerun after a node failure"),
        honored("W,wait", str, "exits with 1 if the job is cancelled before it starts"),
        honored("test-only", str, "names the nodes if the job could start now, and otherwise says why it would wait"),
        honored("kill-on-invalid-dep=", values.yes, "only `yes`, which is the default"),
        ignored("ignore-pbs", "`#PBS` and `#BSUB` lines are never read"),
        ignored("propagate?", "a job has its agent's resource limits; only `NONE` is accepted", values.no_limits),
        refused("i,input=", "start the script with `exec <FILE`"),
        refused("export-file=", "use `--export`, or `source` the file in the script"),
        refused("external", "an admin can add the machine to a pool with `rmctl node join`"),
        refused("batch=", "use `--constraint`, which applies to every node"),
    ),
)
