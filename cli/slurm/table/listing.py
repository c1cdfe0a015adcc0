"""The notes and parsers that `squeue`, `sinfo`, `sacct`, `scancel` and `scontrol` share."""

from __future__ import annotations

import pwd
from contextlib import suppress

from rmctl.cli.slurm import values

OWN_ONLY = "only for jobs in your projects"
ONE_CLUSTER = "there is only one cluster"
QUIET = "there is no further detail to print"
NO_ACCOUNTS = "jobs have no accounts; use `--user` or `--name`"
NO_RESERVATIONS = "use `rmctl reserve`, and `rmctl get reservations -A`"


def users(text: str) -> list[str]:
    """A number may be a UID, or the name of a token."""
    names = values.words(text)
    for word in [name for name in names if name.isdecimal()]:
        with suppress(KeyError, OverflowError):
            names.append(pwd.getpwuid(int(word)).pw_name)
    return names
