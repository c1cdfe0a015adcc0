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
from rmctl.resources.installation import PROGRAM


def slurm_links(directory: Annotated[Path, typer.Argument(metavar="DIRECTORY", help="a directory in PATH")]) -> int:
    """Create sbatch, srun and the other Slurm commands as symbolic links to rmctl.

    Replaces only links to rmctl. Exits 1, and creates nothing, if one of the names belongs to another program. Also
    links the free names among seff, sshare and the other commands that rmctl lacks, which print what to use instead.
    """
    program = shutil.which("rmctl", path=os.pathsep.join((str(Path(sys.executable).parent), *os.get_exec_path())))
    if program is None:
        raise BadEnvironment("cannot find the rmctl executable next to Python or in PATH")
    target = Path(program).absolute()
    if target.resolve() == Path(PROGRAM).resolve():
        target = Path(PROGRAM)  # follows upgrades

    def is_taken(path: Path) -> bool:
        return os.path.lexists(path) and not (path.is_symlink() and Path(os.path.realpath(path)).name == target.name)

    if taken := [str(directory / name) for name in SLURM if is_taken(directory / name)]:
        raise CliError(f"already exists: {', '.join(taken)}", hint="remove these files, or choose another directory")
    # A site may have its own seff, which a link must neither replace nor hide.
    free = (name for name in SLURM_ABSENT if not is_taken(Path(shutil.which(name) or directory / name)))
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for link in (directory / name for name in (*SLURM, *free)):
            if not is_taken(link) and not (link.is_symlink() and link.readlink() == target):
                link.unlink(missing_ok=True)
                link.symlink_to(target)
    except OSError as error:
        raise BadEnvironment(f"cannot create links in {directory}: {error.strerror}") from None
    out(safe(f"{', '.join(SLURM)} in {directory} are links to {target}"))
    return 0
