"""Records cases on rmctl, as a member of a lab with two owner nodes."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from tests.slurm import debian, transcripts
from tests.support.lab import a_lab

QUEUE = '{"spec": {"queue": {"backfill": true, "memoryMiBPerVcpu": 100}}}'


def record(cases: Mapping[str, str]) -> dict[str, str]:
    with a_lab(f"--capacity {debian.CPUS_PER_NODE}") as lab:
        lab.ok("root", f"rmctl slurm-links /usr/local/bin && rmctl patch pool/default --patch '{QUEUE}'")
        # An array reserves an ID per task, which advances the counter.
        lab.ok(
            "ben",
            f"scancel $(sbatch --parsable -o /dev/null --array=2-{transcripts.FIRST_JOB_ID - 1}%1 --wrap 'sleep 60')",
        )
        timeout = transcripts.TIMEOUT_SECONDS + 10
        return transcripts.record(lambda command: lab.run("ana", shlex.join(command), timeout=timeout).out, cases)
