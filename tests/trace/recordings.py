"""Runs the recorder in a copy of a commit, and caches the recording."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from zipfile import ZipFile

PACKAGE = Path(__file__).resolve().parent
ROOT = PACKAGE.parents[1]
CACHE = ROOT / ".trace_cache"
RECORDER_FILES = (
    "recordings.py",
    "recorder.py",
    "encoding.py",
    "outputs.py",
    "output_tests.txt",
    "seeds.py",
    "test_tour.py",
)


class RecordingFailed(Exception):
    pass


def ensure_recording(tree: str, cases: Sequence[str], label: str) -> Path:
    inputs = (tree, list(cases), sys.version, [(PACKAGE / name).read_bytes() for name in RECORDER_FILES])
    path = CACHE / f"{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}.zip"
    if not path.exists() or has_failed_case(path):
        print(f"recording {label}", flush=True)
        CACHE.mkdir(exist_ok=True)
        with unpack(tree) as directory:
            # Two steps, so that an interrupted copy between file systems does not look like a recording.
            shutil.move(record(directory, cases), path.with_suffix(f".{os.getpid()}")).rename(path)
    return path


def has_failed_case(recording: Path) -> bool:
    with ZipFile(recording) as archive:
        return bool(archive.comment)


def get_tree(revision: str | None) -> str:
    """Return the ID of a revision's Git tree. None means the working tree, including untracked files."""
    if revision is not None:
        try:
            return _git("rev-parse", "--verify", f"{revision}^{{tree}}")
        except RecordingFailed:
            raise RecordingFailed(f'unknown revision "{revision}": expected a commit, a branch or a tag') from None
    with tempfile.TemporaryDirectory() as directory:
        index = {"GIT_INDEX_FILE": f"{directory}/index"}
        _git("read-tree", "HEAD", **index)
        _git("add", "--all", **index)
        return _git("write-tree", **index)


@contextmanager
def unpack(tree: str) -> Iterator[Path]:
    """Yield a copy of the tree with today's version of this package, so that all commits are recorded alike."""
    with tempfile.TemporaryDirectory(prefix="rmctl-trace-") as temporary:
        directory = Path(temporary).resolve() / "tree"
        index = {"GIT_INDEX_FILE": f"{temporary}/index"}
        _git("read-tree", tree, **index)
        _git("checkout-index", "--all", f"--prefix={directory}/", **index)
        shutil.copytree(PACKAGE, directory / "tests" / "trace", dirs_exist_ok=True)
        yield directory


def record(directory: Path, cases: Sequence[str], wrapper: Sequence[str] = ()) -> Path:
    """Record an unpacked tree. `wrapper` holds Python's arguments for a program that runs the recorder."""
    output = directory / "trace.zip"
    # Variables such as RMCTL_WHOLE change what the tests do, and the cache would not notice.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RM", "PYTEST_"))}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    environment["PYTHONHASHSEED"] = "0"  # some tests iterate over sets
    environment["TZ"] = "UTC"
    # -S leaves out the editable installation, through which a commit could import modules from the working tree.
    environment["PYTHONPATH"] = sysconfig.get_path("purelib")
    command = [sys.executable, "-S", *wrapper, "-m", "tests.trace.recorder", str(output), *cases]
    result = subprocess.run(command, cwd=directory, env=environment, stderr=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        raise RecordingFailed(result.stderr.strip() or f"the recorder exited with {result.returncode}")
    return output


def _git(*arguments: str, **variables: str) -> str:
    environment = os.environ | variables
    result = subprocess.run(["git", *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RecordingFailed(result.stderr.strip())
    return result.stdout.strip()
