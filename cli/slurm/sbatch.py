"""`sbatch`: submits a script as a one-off bundle whose command is the launcher."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import BUNDLE
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import ApiStatusError, CliError
from rmctl.cli.manifests.one_off import BATCH_KEEP_SECONDS, JOB_NAME, Array, OneOff, Resolved, bundle_of
from rmctl.cli.output.terminal import out
from rmctl.cli.slurm import allocation, directives
from rmctl.cli.slurm import options as values
from rmctl.cli.slurm.directives import SBATCH
from rmctl.cli.slurm.options import Option, value_of
from rmctl.cli.slurm.partitions import fetch_partitions
from rmctl.cli.slurm.request import Options, Request, choose_partition, fit, merge, read_request
from rmctl.cli.views.wire import Document
from rmctl.resources.records.workload import NOTE_PREFIX, TITLE_ANNOTATION

if TYPE_CHECKING:
    from rmctl.cli.slurm.allocation import Plan

PERSONAL_PREFIX = "user--"
"""As in `resources.owners`, which takes too long to import."""
PORTS = range(61000, 62000)
MAX_SECRET_BYTES = 64 * 1024
MAX_CONCURRENCY = 10_000
MAX_PRIORITY = 1000
PREEMPTIBLE_PRIORITY = -100
GOALS = {"afterany": "ended", "afterok": "completed"}
COMMENT_ANNOTATION = "comment"
ECHOED = "cpus-per-task cpus-per-gpu gpus gpus-per-node gpus-per-task ntasks-per-gpu ntasks-per-node".split()


def sbatch(session: Session, words: Sequence[str]) -> int:
    flags, arguments = SBATCH.parse(words)
    wrapped = next((option for option in reversed(flags) if option.name == "wrap"), None)
    if wrapped is not None and arguments:
        raise CliError(f'--wrap cannot be combined with a script or its arguments, got "{arguments[0]}"')
    file = "--wrap" if wrapped else arguments[0] if arguments else "stdin"
    data = os.fsencode(f"#!/bin/sh\n{wrapped.value}\n") if wrapped else _read(arguments[:1])
    script = directives.decode_script(data, file)
    in_script = [] if wrapped else directives.read_directives(script, file)
    options = merge(in_script, list(directives.read_variables(os.environ)), flags)
    SBATCH.warn_of_ignored(options.values())
    default_name = "wrap" if wrapped else Path(file).name if arguments else "sbatch"
    options["job-name"] = Option("job-name", value_of(options, "job-name", str, "") or default_name)

    request = read_request(options)
    partition = choose_partition(options, fetch_partitions(session))
    is_personal = session.project.startswith(PERSONAL_PREFIX) and any(node.runs_owners for node in partition.nodes)
    nodes = [node for node in partition.nodes if node.runs_owners == is_personal]
    request = fit(request, options, partition._replace(nodes=nodes))
    plan = make_plan(options, request, partition.name, arguments[1:])
    secret = f"sbatch-{os.urandom(8).hex()}"
    document = _bundle(session, options, request, plan, secret)
    entry = document["spec"]["jobs"][0]
    entry["files"] = {allocation.SCRIPT_FILE: script, allocation.PLAN_FILE: json.dumps(plan)}
    secrets = [{"document": 0, "name": secret, "values": {"environment": _pack_environment(session, options)}}]
    body = {"documents": [document], "project": session.project, "secrets": secrets}
    response = session.client.send("POST", paths.BATCH, body)
    number = response["items"][0]["name"].removeprefix(allocation.NAME_PREFIX)
    out(number if "parsable" in options else f"Submitted batch job {number}")
    return 0


def _read(names: Sequence[str]) -> bytes:
    try:
        with Path(names[0]).open("rb") if names else sys.stdin.buffer as file:
            return file.read(directives.MAX_SCRIPT_BYTES + 1)
    except OSError as error:
        raise CliError(f"cannot read {names[0] if names else 'stdin'}: {error.strerror}") from None


def make_plan(options: Options, request: Request, partition: str, arguments: Sequence[str]) -> Plan:
    try:
        here = Path.cwd()
    except OSError as error:
        raise CliError(f"cannot determine the current directory: {error.strerror}") from None
    directory = here / value_of(options, "chdir", str, "")
    indexes, _ = value_of(options, "array", _array, ([], 0))
    if indexes and len(request.tasks) > 1:
        raise CliError(options["array"].describe("the tasks of an array cannot span several nodes"))
    output = value_of(options, "output", _file_name, "") or ("slurm-%A_%a.out" if indexes else "slurm-%j.out")
    for name in ("chdir", "output", "error"):
        parent = directory if name == "chdir" else (directory / value_of(options, name, str, "-")).parent
        if name in options and "%" not in str(parent) and not os.path.isdir(parent):  # noqa: PTH112 - never raises
            SBATCH.warn(options[name].describe(f"the directory {parent} does not exist here, and is not created"))
    mode = value_of(options, "open-mode", lambda text: values.one_of("append", "truncate")(text.lower()), "")
    os.umask(umask := os.umask(0o077))
    variables = {
        "JOB_NAME": options["job-name"].value,
        "JOB_PARTITION": partition,
        "CLUSTER_NAME": allocation.CLUSTER_NAME,
        "SUBMIT_DIR": here,
        "SUBMIT_HOST": os.uname().nodename,
        "OPEN_MODE": mode[:1],
        "GPUS_ON_NODE": request.gpus,
        "JOB_DEPENDENCY": value_of(options, "dependency", str, ""),
        "MEM_PER_NODE": request.memory_mib if "mem" in options else 0,
        "MEM_PER_CPU": value_of(options, "mem-per-cpu", values.mebibytes, 0),
        "MEM_PER_GPU": value_of(options, "mem-per-gpu", values.mebibytes, 0),
        **{name.upper().replace("-", "_"): value_of(options, name, str, "") for name in ECHOED},
    }
    if options.keys() & {"ntasks", "ntasks-per-node", "ntasks-per-gpu"}:
        variables |= dict.fromkeys(("NTASKS", "NPROCS"), sum(request.tasks))
    array = ""
    if indexes:
        first, last, step = indexes[0], indexes[-1], indexes[1] - indexes[0] if indexes[1:] else 1
        is_regular = len(indexes) == (last - first) // step + 1 and indexes == list(range(first, last + 1, step))
        array = f"{first}-{last}:{step}" if is_regular else allocation.format_ranges(indexes)
        limits = {"MIN": first, "MAX": last, "STEP": step if is_regular else 1, "COUNT": len(indexes)}
        variables |= {f"ARRAY_TASK_{name}": str(value) for name, value in limits.items()}
    return {
        "arguments": list(arguments),
        "directory": str(directory),
        "umask": umask,
        "output": output,
        "error": value_of(options, "error", _file_name, "") or output,
        "append": mode == "append",
        "array": array,
        "tasks": request.tasks,
        "cpus": 0 if "exclusive" in options else request.cpus,
        "gpus_per_task": value_of(options, "gpus-per-task", values.gpus, ("", 0))[1],
        "variables": {f"SLURM_{name}": str(value) for name, value in variables.items() if value},
    }


def _file_name(text: str) -> str:
    return os.devnull if text.lower() == "none" else text


def _array(text: str) -> tuple[list[int], int]:
    """Return the indexes in ascending order, and the concurrency limit or 0."""
    indexes, percent, limit = text.partition("%")
    ranges = allocation.parse_ranges(indexes.removeprefix("[").removesuffix("]"))
    if sum(map(len, ranges)) > allocation.MAX_TASKS:
        raise ValueError(f"an array can have {allocation.MAX_TASKS} tasks at most")
    concurrency = values.positive(limit) if percent and limit != "0" else 0
    return sorted(set().union(*ranges)), min(concurrency, MAX_CONCURRENCY)


def _bundle(session: Session, options: Options, request: Request, plan: Plan, secret: str) -> Document:
    limit = value_of(options, "time", values.time_limit, 0)
    is_preemptible = value_of(options, "qos", str, "") == "preemptible"
    if "qos" in options and not is_preemptible:
        SBATCH.warn(options["qos"].describe("ignored, because the only QOS is preemptible"))
    if is_preemptible and "no-requeue" in options:
        raise CliError(options["no-requeue"].describe("cannot be combined with --qos=preemptible"))
    value_of(options, "exclusive", values.one_of(""), "")
    indexes, concurrency = value_of(options, "array", _array, ([], 0))
    run = OneOff(
        command=("rmctl", "slurm-run"),
        node=request.node,
        cpu=request.cpus,
        cores=plan["cpus"],
        memory_mib=request.memory_mib,
        gpus=request.gpus,
        gpu_model=request.gpu_model,
        secret_env={allocation.SECRET_VARIABLE: {"secret": secret, "key": "environment"}},
        keep_seconds=BATCH_KEEP_SECONDS,
        time_limit_seconds=limit or None,
        priority=_priority(options, PREEMPTIBLE_PRIORITY if is_preemptible else 0),
        nodes=len(request.tasks) if len(request.tasks) > 1 else None,
        array=Array({"first": indexes[0], "total": len(indexes)}, concurrency or None) if indexes else None,
        warning=_warning(options["signal"], limit) if "signal" in options else None,
        requeue="requeue" in options,
        preemptible=is_preemptible,
    )
    port = PORTS[int.from_bytes(os.urandom(2)) % len(PORTS)]
    pool = plan["variables"]["SLURM_JOB_PARTITION"]
    document = bundle_of(run, Resolved("", pool, port, "", *_dependencies(session, options)))
    annotations = {
        TITLE_ANNOTATION: options["job-name"].value,
        NOTE_PREFIX + allocation.INDEXES_NOTE: plan["array"],
        COMMENT_ANNOTATION: value_of(options, "comment", str, ""),
    }
    document["metadata"] = {
        "generateName": allocation.NAME_PREFIX,
        "annotations": {name: text for name, text in annotations.items() if text},
    }
    entry = document["spec"]["jobs"][0]
    entry |= {"exclusive": True} if "exclusive" in options else {}
    entry["requirements"] |= {"requiredCapabilities": request.capabilities} if request.capabilities else {}
    return document


def _priority(options: Options, base: int) -> int | None:
    if "nice" not in options:
        return None
    option = options["nice"]
    if not re.fullmatch("([-+]?[0-9]{1,10})?", option.value):
        raise CliError(option.describe("expected a whole number"))
    priority = base - int(option.value or 100)
    if abs(priority) > MAX_PRIORITY:
        priority = max(-MAX_PRIORITY, min(priority, MAX_PRIORITY))
        SBATCH.warn(option.describe(f"limited to the priority {priority}"))
    return priority


def _warning(option: Option, limit_seconds: int) -> tuple[str, float]:
    match = re.fullmatch(r"(?:(B):)?([^:@]+)(?:@([0-9]{1,5}))?", option.value, re.IGNORECASE)
    if match is None:
        raise CliError(option.describe("expected [B:]SIGNAL[@SECONDS], such as B:USR1@120"))
    name = option.parse(lambda _text: values.signal_name(match[2], to_script=bool(match[1])))
    seconds: float = max(int(match[3] or 60), 1)
    if 0 < limit_seconds <= seconds:
        seconds = limit_seconds / 2
        SBATCH.warn(option.describe(f"sent {seconds:g}s before the end, because the time limit is {limit_seconds}s"))
    return name, seconds


def _dependencies(session: Session, options: Options) -> tuple[dict[str, str], dict[str, str]]:
    """Return the fields `after` and `afterUids`."""
    after, uids = dict[str, str](), dict[str, str]()
    for goal, number in value_of(options, "dependency", _parse_dependencies, []):
        bundle = f"{allocation.NAME_PREFIX}{number}"
        try:
            uids[bundle] = session.client.get(paths.item(Target(BUNDLE, bundle), session.project))["metadata"]["uid"]
        except ApiStatusError as error:
            if error.code != 404:
                raise
            problem = f"project {session.project} has no job or array {number}"
            raise CliError(options["dependency"].describe(problem)) from None
        if after.get(key := f"{bundle}/{JOB_NAME}") != GOALS["afterok"]:
            after[key] = goal
    return after, uids


def _parse_dependencies(text: str) -> list[tuple[str, int]]:
    dependencies = []
    for part in text.split(",") if text else ():
        kind, *numbers = ("afterany", part) if part.isdecimal() else part.split(":")
        if kind not in GOALS or not numbers or not all(re.fullmatch("[0-9]{1,18}", each) for each in numbers):
            raise ValueError("expected afterok:ID or afterany:ID; other types, ? and single tasks are not supported")
        dependencies += [(GOALS[kind], int(number)) for number in numbers]
    return dependencies


def _pack_environment(session: Session, options: Options) -> str:
    ambient = allocation.without_node_variables(os.environ)
    if "SLURM_JOB_ID" in ambient:  # they describe the job that is calling sbatch
        ambient = {name: value for name, value in ambient.items() if not name.startswith("SLURM_")}
    exported = value_of(options, "export", lambda text: select_variables(text, ambient), ambient)
    if value_of(options, "export", str.upper, "ALL") != "ALL":
        exported["SLURM_EXPORT_ENV"] = options["export"].value
    if session.flags.server or session.flags.context or "RM_DATA" in os.environ:  # the job would not find this server
        exported["RMCTL_SERVER"] = str(session.address)
    packed = allocation.pack_secret(exported, os.urandom(32).hex())
    if len(packed) > MAX_SECRET_BYTES:
        problem = f"the environment exceeds {MAX_SECRET_BYTES // 1024} KiB, even when compressed"
        raise CliError(problem, hint="unset large variables, or name the ones to keep with --export")
    return packed


def select_variables(text: str, ambient: Mapping[str, str]) -> dict[str, str]:
    """Apply `--export`. A comma within quotes belongs to the value, as do the quotes."""
    words = re.findall(r"""(?:"[^"]*"|'[^']*'|[^,])+""", text)
    selected = dict(ambient) if "ALL" in map(str.upper, words) else {}
    for word in words:
        name, equals, value = word.partition("=")
        if not name or name.startswith(allocation.NODE_VARIABLES):
            raise ValueError(f'"{name}" is not a variable that a job can be given')
        if equals or name in ambient:
            selected[name] = value if equals else ambient[name]
    return selected
