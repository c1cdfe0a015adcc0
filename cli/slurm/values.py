"""Parsers for the values of Slurm's options, which raise ValueError with what they expect."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from rmctl.cli.slurm.allocation import MAX_TASKS, SIGNALS, format_ranges, parse_ranges

MAX_TIME_SECONDS = 365 * 86400
MAX_CONCURRENCY = 10_000
MAX_HOSTS = 100_000
PREEMPTIBLE_PRIORITY = -100
GOALS = {"afterany": "ended", "afterok": "completed"}
OTHER_DEPENDENCIES = {
    "afternotok": "use afterany, and begin the script with `sacct -nXP -o State -j ID | grep -qv COMPLETED || exit 0`",
    "aftercorr": "use afterok, which waits for the whole array, or run both stages in each task",
    "after": "use afterany, which waits for the job's end, or --begin",
    "afterburstbuffer": "use afterany",
}


class Gpus(NamedTuple):
    model: str = ""
    number: int = 0


class Indexes(NamedTuple):
    """`text` lists an array's task IDs in ascending order, each once."""

    text: str
    ids: list[int]
    step: int
    concurrency: int | None


class Dependencies(NamedTuple):
    """`goals` are by job number."""

    goals: Mapping[int, str] = {}
    is_singleton: bool = False


def expect(pattern: str, text: str, expected: str) -> re.Match[str]:
    if not (match := re.fullmatch(pattern, text, re.ASCII | re.IGNORECASE)):
        raise ValueError(f"expected {expected}")
    return match


def positive(text: str) -> int:
    return int(expect("0*[1-9][0-9]{0,5}", text, "a whole number from 1 to 999999")[0])


def node_count(text: str) -> int:
    """Return the minimum of `MIN-MAX`."""
    return min(map(positive, text.split("-", 1)))


def nice(text: str) -> int:
    return int(expect("[-+]?[0-9]{1,10}", text or "100", "a whole number")[0])


def open_mode(text: str) -> str:
    return expect("append|truncate", text, "append or truncate")[0].lower()


def words(text: str) -> list[str]:
    """An empty name would match every job that has none, as in `scancel --name="$UNSET"`."""
    return [word for word in text.split(",") if word]


def features(text: str) -> list[str]:
    expect(r"[^|\[\]*()]*", text, "node capabilities joined by &; alternatives and counts are not supported")
    return sorted(set(re.findall("[^&,]+", text.lower())))


def gpus(text: str) -> Gpus:
    match = expect(r"(?:(\w[-\w.]*):)?([0-9]{1,4})", text, "N or MODEL:N, such as 2 or h100:2")
    return Gpus(match[1] or "", int(match[2]))


def gres(text: str) -> Gpus:
    expected = "gpu, gpu:N or gpu:MODEL:N; other resources are not supported"
    match = expect(r"gpu(?::(\w[-\w.]*))??(?::([0-9]{1,4}))?", text, expected)
    return Gpus(match[1] or "", int(match[2] or 1))


def mebibytes(text: str) -> int:
    match = expect("([0-9]{1,10})(?:([KMGT])B?)?", text, "a whole number with an optional unit, such as 500M or 16G")
    return -(-(int(match[1]) << 10 * "KMGT".index((match[2] or "M").upper())) // 1024)


def time_limit(text: str) -> int:
    """Return seconds, rounded up to whole minutes as in Slurm, or 0 for no limit."""
    expected = "MINUTES, MINUTES:SECONDS, HOURS:MINUTES:SECONDS or DAYS-HOURS[:MINUTES[:SECONDS]]"
    match = expect(r"-1|infinite|unlimited|(?:([0-9]{1,9})-)?([0-9]{1,9}(?::[0-9]{1,9}){0,2})", text, expected)
    parts = [int(part) for part in (match[2] or "0").split(":")]
    units = (3600, 60, 1) if match[1] or len(parts) == 3 else (60, 1)
    seconds = int(match[1] or 0) * 86400 + sum(part * unit for part, unit in zip(parts, units, strict=False))
    if seconds > MAX_TIME_SECONDS:
        raise ValueError("must be at most 365 days")
    return -(-seconds // 60) * 60


def instant(text: str) -> float:
    """Parse a bound of `sacct`'s period, which may also be any ISO 8601 time."""
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        from rmctl.cli.output.time_syntax import start_time

        return start_time(text, time.time(), is_past=True)


def signal_name(text: str) -> str:
    name = SIGNALS.get(int(text)) if text.isdecimal() else text.upper().removeprefix("SIG")
    if name not in SIGNALS.values():
        raise ValueError(f"expected one of the signals {', '.join(SIGNALS.values())}")
    return str(name)


def for_script(name: str) -> str:
    """Return the signal that makes the launcher send this one to the script."""
    return f"RTMIN+{list(SIGNALS.values()).index(name)}".removesuffix("+0")


def warning(text: str) -> tuple[str, int]:
    """Return the signal for the launcher, and how many seconds before the time limit it is sent."""
    match = expect(r"(B:)?([^:@]+)(?:@([0-9]{1,5}))?", text, "[B:]SIGNAL[@SECONDS], such as B:USR1@120")
    return for_script(signal_name(match[2])) if match[1] else signal_name(match[2]), max(int(match[3] or 60), 1)


def indexes(text: str) -> Indexes:
    text, percent, limit = re.sub(r"\A\[([^][]*)\]", r"\1", text).partition("%")
    ranges = parse_ranges(text)
    if sum(map(len, ranges)) > MAX_TASKS:
        raise ValueError(f"an array can have {MAX_TASKS} tasks at most")
    ids, concurrency = sorted(set().union(*ranges)), min(positive(limit), MAX_CONCURRENCY) if percent else None
    return (
        Indexes(format_ranges(ids), ids, 1, concurrency)
        if ranges[1:]
        else Indexes(text, ids, ranges[0].step, concurrency)
    )


def dependencies(text: str) -> Dependencies:
    """A bare ID means `afterany`, and `afterok` outranks that for the same job."""
    if "?" in text:
        raise ValueError("? is not supported; separate the dependencies with commas, to wait for all of them")
    if task := re.search("[0-9]_([0-9]+)", text):
        advice = f"submit that task separately, as with --array={task[1]}, and depend on its new ID"
        raise ValueError(f"a job can wait only for a whole array; {advice}")
    parts = sorted(f"afterany:{part}" if part.isdecimal() else part for part in text.lower().split(",") if part)
    goals: dict[int, str] = {}
    for part in parts:
        kind, *numbers = part.split(":")
        if kind in OTHER_DEPENDENCIES:
            raise ValueError(f"{kind} is not supported; {OTHER_DEPENDENCIES[kind]}")
        expect("singleton|after(ok|any)(:[0-9]{1,18})+", part, "afterok:ID, afterany:ID or singleton")
        goals |= {int(number): GOALS[kind] for number in numbers}
    return Dependencies(goals, "singleton" in parts)


def begin(text: str) -> float:
    from rmctl.cli.output.time_syntax import start_time

    return start_time(text, time.time())


def yes(text: str) -> str:
    return expect("yes", text, "yes, because a job whose dependency has failed is always cancelled")[0]


def no_limits(text: str) -> str:
    return expect("none", text, "NONE, because a job has its agent's resource limits; use ulimit in the script")[0]


def distribution(text: str) -> str:
    """Return how tasks are assigned to nodes. The later parts concern the CPUs within a node."""
    expected = "block or cyclic; to place tasks yourself, use one srun --nodelist for each node"
    match = expect(r"(\*|block|cyclic)(:(\*|block|f?cyclic)){0,2}(,(no)?pack)?", text, expected)
    return match[1].lower().replace("*", "block")


def gpu_binding(text: str) -> tuple[str, int] | None:
    """Return the option that gives tasks their GPUs in the same way, with its value, or None if they share them."""
    expected = "none, closest, single:N or per_task:N; use --gpus-per-task to give each task its own GPUs"
    match = expect(r"verbose|(?:verbose,)?(?:none|closest|(single|per_task):([1-9][0-9]{0,3}))", text, expected)
    if not match[1]:
        return None
    return "ntasks-per-gpu" if match[1].lower() == "single" else "gpus-per-task", int(match[2])


def hosts(text: str) -> list[str]:
    """Expand `n[01-03,07],rack[1-2]-gpu[1-4],head`."""
    names: list[str] = []
    for group in re.findall(r"(?:[^,\s\[]|\[[^\]]*\]?)+", text):
        expect(r"(?:[^\[\]]|\[[-0-9,]+\])+", group, "node names such as n[1-3],head")
        expanded = [""]
        for literal, brackets in re.findall(r"([^\[]+)|\[([^\]]+)\]", group):
            endings = [literal] if literal else _numbers(brackets)
            if len(names) + len(expanded) * len(endings) > MAX_HOSTS:
                raise ValueError(f"expected at most {MAX_HOSTS} names")
            expanded = [start + ending for start in expanded for ending in endings]
        names += expanded
    return names


def _numbers(text: str) -> list[str]:
    """Expand `01-03,7`. Each range has the width of its first number."""
    ranges = parse_ranges(text)
    if sum(map(len, ranges)) > MAX_HOSTS:
        raise ValueError(f"expected at most {MAX_HOSTS} names")
    widths = (len(part.partition("-")[0]) for part in text.split(","))
    return [f"{number:0{width}}" for numbers, width in zip(ranges, widths, strict=True) for number in numbers]


def host_file(path: str) -> list[str]:
    try:
        return hosts(re.sub("#.*", "", Path(path).read_text(encoding="utf-8", errors="replace")))
    except OSError as error:
        raise ValueError(f"cannot read the file: {error.strerror}") from None


def node_list(text: str) -> list[str]:
    """As in Slurm, a slash makes the text a file's path."""
    return host_file(text) if "/" in text else hosts(text)


def exclusions(text: str) -> list[str] | ValueError:
    """Return the error instead of raising it, because a release has accepted any text."""
    try:
        return node_list(text)
    except ValueError as error:
        return error
