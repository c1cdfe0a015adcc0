"""The options of `srun`.

Within a job, those that only describe a new job have no effect, as in Slurm.
"""

from __future__ import annotations

from rmctl.cli.slurm import step_values, values
from rmctl.cli.slurm.options import Syntax, entries_of
from rmctl.cli.slurm.table import job
from rmctl.cli.slurm.table.rows import honored, ignored, refused, warned

TASKS = (
    honored("o,output= e,error= export= D,chdir|workdir= u,unbuffered l,label E,preserve-env multi-prog Q,quiet"),
    honored("pty", str, "ignored, with a warning, unless stdin is a terminal"),
    honored("open-mode=", values.open_mode),
    honored("i,input=", step_values.source, "`all`, `none`, a task's number, or one file for all tasks"),
    honored("K,kill-on-bad-exit?", step_values.switch),
    honored("W,wait=", step_values.number),
    honored("c,cpus-per-task=", values.positive, "the job is pinned, and its tasks share its CPUs"),
    honored("m,distribution=", step_values.distribution, "`block` or `cyclic`, over the nodes"),
    honored("gpu-bind=", step_values.gpu_binding, "`none`, `closest`, `single:N` or `per_task:N`"),
)
"""These also apply to the step if `srun` creates a job for it."""
TASK_OPTIONS = frozenset(entries_of(TASKS))

SRUN = Syntax(
    "srun",
    "COMMAND [ARGUMENT]...",
    (
        *job.RESOURCES,
        *job.SUBMISSION,
        *job.WITHOUT_EFFECT,
        *job.UNSUPPORTED,
        *TASKS,
        honored("h,help usage V,version overlap"),
        honored("jobid=", step_values.job_id, "also takes an array's task, such as `7_3`"),
        honored("gres=", step_values.gres, "only `gpu`, or `none`"),
        honored("exact", str, "the step holds its CPUs; other steps share them"),
        honored("exclusive", str, "for a step, `--exact`; for a new job, as for `sbatch`"),
        honored("mem= mem-per-cpu= mem-per-gpu=", values.mebibytes, "a step holds this, but only the job is limited"),
        honored("r,relative=", step_values.number),
        honored("I,immediate?", step_values.immediate_seconds),
        honored("O,overcommit", str, "only for a step; a new job gets a CPU for each task"),
        ignored("mpi=", "tasks are unconnected copies, as with `none`", step_values.mpi),
        warned("cpu-bind|cpu_bind=", "a node's tasks share the job's CPUs"),
        ignored("whole", "a step can use all of the job's CPUs"),
        ignored("accel-bind=", "`--gpus-per-task` and `--gpu-bind` assign the GPUs"),
        ignored("X,disable-status quit-on-interrupt", "Ctrl-C always goes to the tasks"),
        ignored("msg-timeout= T,threads= slurmd-debug= compress?", "it tunes Slurm's own daemons"),
        ignored("propagate?", "tasks have their agent's resource limits; only `NONE` is accepted", values.no_limits),
        refused("bcast? bcast-exclude= send-libs?", "put the program in a shared directory"),
        refused("prolog= epilog=", "run the program before or after `srun`"),
        refused("task-prolog= task-epilog=", "run the program from a wrapper script"),
        refused("het-group=", "submit separate jobs"),
        refused("Z,no-allocate", "use `ssh`"),
        refused("test-only", "use `sbatch --test-only`"),
        refused("x11?", "use `rmctl port-forward` with a VNC or web server"),
    ),
)
