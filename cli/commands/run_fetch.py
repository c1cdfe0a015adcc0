"""`rmctl run --fetch`: downloads a command's results once it has ended."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Sequence

from rmctl.cli.client.one_offs import job_of, shorten_retention
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import FAILED, ApiStatusError, CliError, Unreachable, UsageError
from rmctl.cli.manifests.one_off import JOB_NAME, OneOff
from rmctl.cli.output.terminal import print_info


def check_paths(paths: Sequence[str]) -> None:
    """Refuse, before the command runs, a path that cannot be fetched or whose copy would replace another."""
    copies: dict[str, str] = {}
    for path in paths:
        if not path or path.startswith(("/", "~")) or ".." in path.split("/"):
            raise UsageError(f'--fetch "{path}": must be a relative path inside the working directory')
        if "*" in path or "?" in path:
            raise UsageError(f'--fetch "{path}": patterns are not supported', hint="fetch the files' directory")
        if (other := copies.setdefault(name := posixpath.basename(path.rstrip("/")), path)) != path:
            problem = f'--fetch "{other}" and --fetch "{path}" would both be saved as "{name}"'
            raise UsageError(problem, hint="fetch their directories, or rename one in the command")


def fetch_after(follow: Callable[[], int], session: Session, one_off: OneOff, bundle: Target) -> int:
    """Follow the command, and download its results even if it fails. Its own failure decides the exit code."""
    try:
        code = follow()
    except (ApiStatusError, Unreachable):  # the command may still be running
        for path in one_off.fetch:
            print_info(f"rmctl: {path} was not fetched: {_copy_command(session, one_off, bundle, path)}")
        raise
    except CliError:
        _download_all(session, one_off, bundle)
        raise
    is_complete = _download_all(session, one_off, bundle)
    return code or (0 if is_complete else FAILED)


def _download_all(session: Session, one_off: OneOff, bundle: Target) -> bool:
    from rmctl.cli.client.copying import download

    is_complete = True
    for path in one_off.fetch:
        try:
            if one_off.array is None:
                download(session, job_of(bundle), path, ".")
            else:
                download(session, job_of(bundle), path, bundle.name, "all")
                print_info(f"fetched {path} of each task into {bundle.name}/")
        except CliError as error:
            is_complete = False
            print_info(f"rmctl: error: cannot fetch {path}: {error.message}")
            print_info(f"{bundle} is retained; to try again: {_copy_command(session, one_off, bundle, path)}")
    if is_complete:
        shorten_retention(session, one_off, bundle)
    return is_complete


def _copy_command(session: Session, one_off: OneOff, bundle: Target, path: str) -> str:
    source = f"{bundle.name}/{JOB_NAME}:{path}"
    if one_off.array is None:
        return session.command("cp", source, ".")
    return session.command("cp --task all", source, bundle.name)
