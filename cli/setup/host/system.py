"""The host's files, programs and units, and the loop that serves the client's calls."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Literal

from rmctl.resources.distributions import DEFINE_PACKAGES
from rmctl.resources.installation import DEFINE_RETRY

Role = Literal["server", "agent"]
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
UNIT_DIRECTORY = Path("/etc/systemd/system")
LOCK_FILE = "/run/rmctl-setup.lock"
COMMAND_TIMEOUT_SECONDS = 1800
POLL_SECONDS = 0.25
MAX_ERROR_LINES = 4
STEP_PRELUDE = f"fail() {{ exit 1; }}\n{DEFINE_RETRY}\n{DEFINE_PACKAGES}"


class StepFailed(Exception):
    pass


def serve() -> None:
    """Respond to one JSON request per line, until the client closes the connection."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    os.umask(0o022)
    os.chdir("/")
    os.environ.update(PATH=SYSTEM_PATH, LC_ALL="C.UTF-8")
    for line in sys.stdin:
        module, function, arguments, keywords = json.loads(line)
        try:
            response = {"result": getattr(sys.modules[module], function)(*arguments, **keywords)}
        except (StepFailed, OSError, ValueError, subprocess.SubprocessError) as error:
            response = {"error": str(error)}
        print(json.dumps(response, default=asdict), flush=True)


def lock(run_id: str, timeout_seconds: float) -> bool:
    """Lock the host until this process exits. Return False if another run still holds the lock after the timeout."""
    descriptor = os.open(LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
    deadline = time.monotonic() + timeout_seconds
    while read(LOCK_FILE) != run_id:  # if a host is named twice, the checks report it
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            Path(LOCK_FILE).write_text(run_id)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_SECONDS)
    return True


def run(*command: str | Path, stdin: str = "", check: bool = True, variables: dict[str, str] | None = None) -> str:
    """Return a program's output. Raises StepFailed with the end of its error output."""
    result = subprocess.run(
        command,
        env=os.environ | (variables or {}),
        input=stdin,
        capture_output=True,
        errors="replace",
        timeout=COMMAND_TIMEOUT_SECONDS,
        check=False,
    )
    if check and result.returncode:
        raise StepFailed(_summarize(result.stderr or result.stdout) or f"{command[0]} exited with {result.returncode}")
    return result.stdout.strip()


def _summarize(errors: str) -> str:
    return " ".join(errors.strip().splitlines()[-MAX_ERROR_LINES:]).removeprefix("rmctl: error: ")


def run_in_unit(properties: Sequence[str], command: Sequence[str], stdin: str) -> str:
    """Like `run`, in a transient unit. Its streams are files, because SELinux denies `systemd-run --pipe`."""
    with tempfile.TemporaryDirectory(dir="/run") as scratch:
        streams = [f"Standard{name}=file:{scratch}/{name}" for name in ("Input", "Output", "Error")]
        Path(scratch, "Input").write_text(stdin)
        try:
            run("systemd-run", "--quiet", "--wait", "--collect", *(f"-p{p}" for p in (*properties, *streams)), *command)
        except StepFailed as error:
            raise StepFailed(_summarize(read(f"{scratch}/Error")) or str(error)) from None
        return read(f"{scratch}/Output").strip()


def run_step(step: str, *arguments: str) -> None:
    run("sh", "-euc", f"{STEP_PRELUDE}\n{step}", "sh", *arguments)


def install_packages(packages: list[str]) -> None:
    """Retry, because a new machine's first updates may be holding the package manager's locks."""
    run_step('retry install_packages "$@"', *packages)


def unit_properties(role: Role) -> dict[str, str]:
    names = "MainPID,InvocationID,SubState,ExecStart,User,StandardOutput,UnitFileState,NRestarts"
    lines = run("systemctl", "show", f"--property={names}", f"rmctl-{role}.service").splitlines()
    return dict.fromkeys(names.split(","), "") | dict(line.split("=", 1) for line in lines)


def env_file(role: Role) -> Path:
    return Path(f"/etc/rmctl/{role}.env")


def read(path: str | Path) -> str:
    """Return a file's text, which is empty if the file or its process does not exist."""
    try:
        return Path(path).read_bytes().decode(errors="surrogateescape")
    except (FileNotFoundError, ProcessLookupError):
        return ""


def ensure_file(path: Path, text: str, mode: int = 0o644, group: int = 0) -> None:
    """Replace a file atomically, unless it already has this text."""
    if path.exists() and read(path) == text:
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    staged = path.with_name(f".{path.name}.new")
    staged.unlink(missing_ok=True)
    with os.fdopen(os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(text.encode(errors="surrogateescape"))
        os.fchown(file.fileno(), -1, group)
        file.flush()
        os.fsync(file.fileno())
    staged.replace(path)


def ensure_link(path: Path, target: Path) -> None:
    if path.is_symlink() and path.readlink() == target:
        return
    staged = path.with_name(f".{path.name}.new")
    staged.unlink(missing_ok=True)
    staged.symlink_to(target)
    staged.replace(path)
