"""The options of `salloc`."""

from __future__ import annotations

from rmctl.cli.slurm import step_values
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table import job
from rmctl.cli.slurm.table.rows import honored, ignored, refused

SALLOC = Syntax(
    "salloc",
    "[COMMAND [ARGUMENT]...]",
    (
        *job.RESOURCES,
        *job.SUBMISSION,
        *job.WITHOUT_EFFECT,
        *job.UNSUPPORTED,
        honored("no-shell Q,quiet h,help usage V,version"),
        honored("I,immediate?", step_values.immediate_seconds),
        honored("K,kill-command?", step_values.kill_signal),
        ignored("bell no-bell", "`salloc` never rings the terminal's bell"),
        refused("x11?", "use `rmctl port-forward` with a VNC or web server"),
    ),
)
