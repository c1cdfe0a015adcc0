"""The commands of Slurm that rmctl lacks, which print what to use instead."""

from __future__ import annotations

import re
from collections.abc import Sequence

from rmctl.cli.command_table import SLURM_ABSENT
from rmctl.cli.errors import FAILED
from rmctl.cli.output.terminal import print_info

ACCOUNT_COMMANDS = ("sacctmgr", "sshare")


def explain(name: str, words: Sequence[str]) -> int:
    """Fail, except for a list of accounts without a header: that is empty, and Snakemake then needs no account."""
    job = next((word for word in words if re.fullmatch("[0-9]+(_[0-9]+)?", word)), "ID")
    advice = SLURM_ABSENT[name].format(id=job, number=job.partition("_")[0])
    is_listing = name == "sshare" or not {"list", "show"}.isdisjoint(words)
    if name in ACCOUNT_COMMANDS and is_listing and not {"-n", "--noheader"}.isdisjoint(words):
        print_info(f"{name}: warning: rmctl has no accounts; {advice}")
        return 0
    print_info(f"{name}: error: rmctl does not have this command; {advice}")
    return FAILED
