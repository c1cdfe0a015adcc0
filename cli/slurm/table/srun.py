"""The options of `srun`."""

from __future__ import annotations

from rmctl.cli.slurm import values
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.rows import honored

SRUN = Syntax(
    "srun",
    "COMMAND [ARGUMENT]...",
    (
        honored("n,ntasks= ntasks-per-node= c,cpus-per-task= cpus-per-gpu=", values.positive),
        honored("N,nodes=", values.node_count),
        honored("w,nodelist=", values.hosts),
        honored("G,gpus=", values.gpus),
        honored("gres=", values.gres, "only outside a job"),
        honored("mem=", values.mebibytes, "only outside a job"),
        honored("t,time=", values.time_limit, "only outside a job"),
        honored("p,partition= pty", str, "only outside a job"),
        honored("o,output= e,error= cpu-bind=", str, "only within a job"),
        honored("u,unbuffered h,help usage V,version"),
    ),
)
