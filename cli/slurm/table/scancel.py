"""The options of `scancel`."""

from __future__ import annotations

from rmctl.cli.slurm import values
from rmctl.cli.slurm.jobs import parse_states
from rmctl.cli.slurm.options import Syntax
from rmctl.cli.slurm.table.listing import NO_ACCOUNTS, NO_RESERVATIONS, ONE_CLUSTER, QUIET, users
from rmctl.cli.slurm.table.rows import honored, ignored, refused

KILL = "KILL"


def _signal(text: str) -> str:
    return KILL if text.upper().removeprefix("SIG") in (KILL, "9") else values.signal_name(text)


SCANCEL = Syntax(
    "scancel",
    "[ID]...",
    (
        honored("s,signal=", _signal, "`KILL` cancels the job, which still gets its grace period"),
        honored("u,user=", users, "like every filter and ID, it stops no service"),
        honored("n,name|jobname= p,partition= q,qos=", values.words, "without `--user`, only in your project"),
        honored("t,state=", parse_states, "without `--user`, only in your project"),
        honored("w,nodelist=", values.hosts, "without `--user`, only in your project"),
        honored("me b,batch f,full help usage V,version"),
        ignored("M,clusters|cluster=", ONE_CLUSTER),
        ignored("ctld", "every request goes through the server"),
        ignored("H,hurry", "there are no burst buffers"),
        ignored("Q,quiet", "a job that has ended is never an error"),
        ignored("v,verbose", QUIET),
        refused("A,account= wckey=", NO_ACCOUNTS),
        refused("R,reservation=", NO_RESERVATIONS),
        refused("sibling=", f"{ONE_CLUSTER}; name the job's ID"),
        refused("i,interactive", "list the jobs with `squeue` and the same filters first"),
    ),
)
