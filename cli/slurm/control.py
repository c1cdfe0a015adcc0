"""What `scancel` and `scontrol` share when they change a job."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from rmctl.cli.client.session import Session
from rmctl.cli.errors import ApiStatusError, CliError
from rmctl.cli.slurm.allocation import SOCKET_VARIABLE
from rmctl.cli.slurm.jobs import SlurmJob


class NotYours(CliError):
    """The caller may not change this job."""


@contextmanager
def naming_the_owner(session: Session, job: SlurmJob) -> Iterator[None]:
    refusal = NotYours(f"job {job.base_id} belongs to {job.row['user'] or 'another project'}")
    if not job.row["name"]:
        raise refusal
    try:
        yield
    except ApiStatusError as error:
        if error.code == 403 and job.row["project"] != session.project:
            raise refusal from None
        raise


def is_service(job: SlurmJob) -> bool:
    return bool(job.row["name"] and not job.row["finite"])


def outlast_own_job() -> None:
    """A job that requeues itself may be stopped before the response arrives, and its caller must still see success."""
    if SOCKET_VARIABLE in os.environ or "SLURM_STEP_ID" in os.environ:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
