"""The intended differences between Slurm and rmctl.

Three more are left out of the cases: error messages, the order of `squeue`'s running tasks, and the layout and most
fields of `scontrol show`.
"""

from __future__ import annotations

import re
from typing import NamedTuple


class Difference(NamedTuple):
    """`pattern` is replaced in the output of both systems, in one case or in all."""

    reason: str
    pattern: str
    replacement: str = ""
    case: str | None = None


def _variables(names: str) -> str:
    return rf"^(\d+ )?SLURM_({'|'.join(names.split())})=.*\n"


DIFFERENCES = (
    Difference(
        "These variables describe Slurm's own daemons and tables.",
        _variables(
            "CONF WORKING_CLUSTER NODE_ALIASES PRIO_PROCESS TOPOLOGY_.* JOB_QOS .*_PACK_GROUP_0 DISTRIBUTION "
            "SRUN_COMM_.* STEP_LAUNCHER_PORT LAUNCH_NODE_IPADDR TASK_PID UMASK"
        ),
    ),
    Difference("The server applies the default memory, after the client is done.", r"^(\d+ )?SLURM_MEM_PER_CPU=100\n"),
    Difference("An empty list hides the GPUs from a job that requested none.", r"^(\d+ )?CUDA_VISIBLE_DEVICES=\n"),
    Difference(
        "The notice of a stop has its own wording.", r"^(slurmstepd-.* CANCELLED AT|rmctl: the job was told).*\n"
    ),
    Difference(
        "Slurm announces a wait if it has not released the previous step's CPUs yet.",
        r"^srun: Job \d+ step creation temporarily disabled, retrying .*\nsrun: Step created for job \d+\n",
    ),
    Difference("The workload does not say who cancelled a job.", r"CANCELLED by 2001", "CANCELLED"),
    Difference("The same, in a truncated column.", r"CANCELLED\+", " CANCELLED"),
    Difference("Steps are not recorded.", r"^\d+\.batch\|.*\n"),
    Difference("Every error exits with 1; Slurm uses 255 for some options.", r"exit 255$", "exit 1"),
    Difference("A script that cannot start fails with 1.", r"\|0:53$", "|1:0", "missing-output-directory"),
    Difference("The same, for a missing interpreter.", r"\|2:0$", "|1:0", "failures"),
    Difference(
        "A mistyped dependency is an error; Slurm accepts it.",
        r"(afterok:999999 .*\n)Submitted .*\nexit 0",
        r"\1exit 1",
        "refusals",
    ),
    Difference("A missing host list is an error.", r"(show hostnames\n)exit 0", r"\1exit 1", "hostnames"),
    Difference(
        "Slurm counts a task per CPU here, although its srun starts only one.",
        r"(MEM_PER_GPU=300\nSLURM_TASKS_PER_NODE)=2",
        r"\1=1",
        "gpus-alone",
    ),
    Difference("A gang has the same CPUs on every node.", r"(CPUS_PER_NODE)=2,1", r"\1=2(x2)", "uneven-tasks-alone"),
    Difference(
        "srun honors its own --ntasks-per-node; Slurm ignores it in favor of the job's --ntasks.",
        r"(srun --ntasks-per-node=1\n)(\d/4 .*\n){4}",
        r"\g<1>0/2 n1 2 n[1-2]\n1/2 n2 2 n[1-2]\n",
        "steps-alone",
    ),
)


def without_intended_differences(case: str, text: str) -> str:
    for difference in DIFFERENCES:
        if difference.case in (None, case):
            text = re.sub(difference.pattern, difference.replacement, text, flags=re.MULTILINE)
    return text
