"""What `sbatch` passes to the launcher, and what a running job knows about itself.

Every task of an array loads this module, so it imports only a little of the standard library.
"""

from __future__ import annotations

import binascii
import json
import os
import pwd
import re
import zlib

TYPE_CHECKING = False
PLAN_FILE = "slurm.json"
SCRIPT_FILE = "slurm_script"
BRIDGE_FILE = ".rmctl-bridge-"
"""Followed by the instance and the job's ID, the script in the job's directory that connects to its launcher."""
SECRET_VARIABLE = "SLURM_RUN_SECRET"  # noqa: S105 - the variable's name
SOCKET_VARIABLE = "RM_STEP_SOCKET"
NAME_PREFIX = "job-"
CLUSTER_NAME = "rmctl"
MAX_TASKS = 1_000_000
INDEXES_NOTE = "indexes"
"""Holds an array's task IDs, such as `1-9:2`. Its own indexes count up from the first of them without gaps."""
NODE_VARIABLES = ("RM_", "NORSK_", "CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES")
"""The prefixes of the variables that describe one node's share of a job, and are therefore never exported."""
SIGNALS = {1: "HUP", 2: "INT", 3: "QUIT", 10: "USR1", 12: "USR2", 14: "ALRM", 15: "TERM", 18: "CONT", 23: "URG"}
"""The launcher passes these to the steps. When it receives RTMIN+N, it sends the Nth of them to the script."""

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from typing import NotRequired, TypedDict

    class Plan(TypedDict):
        """The contents of `PLAN_FILE`. `tasks` has one count per node, and `cpus` is 0 for whole nodes."""

        script: str
        arguments: list[str]
        directory: str
        umask: int
        output: str
        error: str
        append: bool
        array: str
        tasks: list[int]
        cpus: int
        variables: dict[str, str]
        holder: NotRequired[str]
        """The job lasts as long as its `script`, which is the default, or a `client`. `nobody` must be cancelled."""


def pack_secret(environment: Mapping[str, str], key: str) -> str:
    """Encode the submitter's environment, and the key that the job's nodes authenticate each other with."""
    return binascii.b2a_base64(zlib.compress(json.dumps([environment, key]).encode()), newline=False).decode()


def unpack_secret(text: str) -> tuple[dict[str, str], str]:
    environment, key = json.loads(zlib.decompress(binascii.a2b_base64(text)))
    return environment, key


def without_node_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if not name.startswith(NODE_VARIABLES)}


def with_node_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Replace the node's variables with those of this process."""
    own = {name: value for name, value in os.environ.items() if name.startswith(NODE_VARIABLES)}
    return without_node_variables(environment) | own


def user_name() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())


def parse_ranges(text: str) -> list[range]:
    """Parse `1-9:2,12`. Raises ValueError."""
    ranges = []
    for part in text.split(","):
        match = re.fullmatch(r"([0-9]{1,9})(?:-([0-9]{1,9})(?::([1-9][0-9]{0,8}))?)?", part)
        if match is None or int(match[2] or match[1]) < int(match[1]):
            raise ValueError(f'"{part}" is not a number or an ascending range, such as 7, 0-15 or 1-9:2')
        ranges.append(range(int(match[1]), int(match[2] or match[1]) + 1, int(match[3] or 1)))
    return ranges


def format_ranges(numbers: Iterable[int], width: int = 0) -> str:
    """Format ascending numbers as `1-3,7`."""
    runs: list[list[int]] = []
    for number in numbers:
        if runs and runs[-1][1] == number - 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ",".join(f"{low:0{width}}" + (f"-{high:0{width}}" if high > low else "") for low, high in runs)


def format_hosts(names: Sequence[str]) -> str:
    """Abbreviate `n1,n2,n3` as `n[1-3]`, preserving the order."""
    groups: list[tuple[str, int, list[int]]] = []
    for name in names:
        prefix = name.rstrip("0123456789")
        digits = name[len(prefix) :]
        if digits and groups and groups[-1][2] and groups[-1][:2] == (prefix, len(digits)):
            groups[-1][2].append(int(digits))
        else:
            groups.append((prefix, len(digits), [int(digits)] if digits else []))
    return ",".join(
        prefix + ("[{}]" if len(numbers) > 1 else "{}").format(format_ranges(numbers, width))
        for prefix, width, numbers in groups
    )


def format_counts(counts: Sequence[int]) -> str:
    """Format per-node counts, which never increase, as `2(x3),1`."""
    repeats = {count: counts.count(count) for count in counts}
    return ",".join(f"{count}(x{times})" if times > 1 else str(count) for count, times in repeats.items())


def ceil_div(amount: int, divisor: int) -> int:
    return -(-amount // divisor)


def spread(tasks: int, nodes: int) -> list[int]:
    return [tasks // nodes + (node < tasks % nodes) for node in range(nodes)]


def expand_pattern(pattern: str, variables: Mapping[str, str]) -> str:
    """Expand a file name such as `%x-%4j.out`. As in Slurm, a backslash turns expansion off."""
    if "\\" in pattern:
        return pattern.replace("\\", "")
    job, step = variables["SLURM_JOB_ID"], variables.get("SLURM_STEP_ID")
    values = {
        "%": "%",
        "A": variables.get("SLURM_ARRAY_JOB_ID", job),
        "a": variables.get("SLURM_ARRAY_TASK_ID", "4294967294"),
        "J": f"{job}.{step}" if step else job,
        "j": job,
        "N": variables["SLURMD_NODENAME"],
        "n": variables["SLURM_NODEID"],
        "s": step or "batch",
        "t": variables["SLURM_PROCID"],
        "u": variables["SLURM_JOB_USER"],
        "x": variables["SLURM_JOB_NAME"],
    }

    def value(match: re.Match[str]) -> str:
        text = values.get(match[2], match[0])
        return text.zfill(min(int(match[1] or 0), 10)) if match[2] in "Aajnst" and text.isdecimal() else text

    return re.sub(r"%([0-9]{0,9})(.)", value, pattern)


def open_output(path: str, *, append: bool) -> int:
    """Always sets O_APPEND, because the script and its steps may write to the same file."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | (0 if append else os.O_TRUNC), 0o666)
