"""`rmctl slurm-links`: makes Slurm's commands available under their own names."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from typing import Annotated

import typer

from rmctl.cli.command_table import SLURM, SLURM_ABSENT
from rmctl.cli.errors import BadEnvironment, CliError
from rmctl.cli.output.terminal import out, safe


def slurm_links(directory: Annotated[Path, typer.Argument(metavar="DIRECTORY", help="a directory in PATH")]) -> int:
    """Create sbatch, srun and the other Slurm commands as symbolic links to rmctl.

    Replaces no file. Exits 1, and creates nothing, if one of the names belongs to another program. Also links
    the free names among seff, sshare and the other commands that rmctl lacks, which then print what to use instead.
    """
    program = shutil.which("rmctl", path=os.pathsep.join((str(Path(sys.executable).parent), *os.get_exec_path())))
    if program is None:
        raise BadEnvironment("cannot find the rmctl executable next to Python or in PATH")
    target = Path(program).absolute()
    missing = [directory / name for name in SLURM if (directory / name).resolve() != target.resolve()]
    if taken := [str(link) for link in missing if os.path.lexists(link)]:
        raise CliError(f"already exists: {', '.join(taken)}", hint="remove these files, or choose another directory")
    # A site may have its own seff, which a link must neither replace nor hide.
    free = (name for name in SLURM_ABSENT if Path(shutil.which(name) or target).resolve() == target.resolve())
    missing += [directory / name for name in free if not os.path.lexists(directory / name)]
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for link in missing:
            link.symlink_to(target)
    except OSError as error:
        raise BadEnvironment(f"cannot create links in {directory}: {error.strerror}") from None
    out(safe(f"{', '.join(SLURM)} in {directory} are links to {target}"))
    return 0
