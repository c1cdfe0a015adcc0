"""`srun`: runs a step on the nodes of the current job, or a one-off command if there is no job."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from rmctl.cli.client.session import Session
from rmctl.cli.errors import CliError
from rmctl.cli.slurm import allocation, values
from rmctl.cli.slurm.allocation import ceil_div
from rmctl.cli.slurm.channel import CHUNK_BYTES, Channel, Message, in_background, write_all
from rmctl.cli.slurm.options import Options
from rmctl.cli.slurm.request import merge, read_request
from rmctl.cli.slurm.table.srun import SRUN

STEP_OPTIONS = ("output", "error", "cpu-bind")
ONE_OFF_OPTIONS = ("gres", "mem", "time", "partition", "pty")


def srun(session: Session, words: Sequence[str]) -> int:
    flags, command = SRUN.parse(words)
    options, is_step = merge(flags), allocation.SOCKET_VARIABLE in os.environ
    if not command:
        raise CliError("a command is required")
    for name in options.keys() & (ONE_OFF_OPTIONS if is_step else STEP_OPTIONS):
        raise options.error(name, f"is supported only {'outside' if is_step else 'within'} a job")
    SRUN.warn_of_ignored(options.values())
    if is_step:
        return _run_step(options, command)
    if "SLURM_STEP_ID" in os.environ:
        raise CliError("a step can be started only on the job's first node")
    from rmctl.cli.typer_app import call

    return call("run", [*one_off_flags(options), "--", *command], session)


def one_off_flags(options: Options) -> list[str]:
    request = read_request(options)
    if sum(request.tasks) > 1:
        raise CliError("outside a job, srun can run only one task", hint="submit a job: sbatch --wrap 'srun …'")
    flags = {
        "cpu": request.cpus,
        "cores": request.cpus,
        "memory": request.memory_mib,
        "gpus": request.gpus and f"{request.gpu_model}:{request.gpus}".removeprefix(":"),
        "node": request.node,
        "pool": options.value("partition"),
        "time": options.value("time") and f"{options.value('time')}s",
    }
    return ["-it" if "pty" in options else "-i", *(f"--{name}={value}" for name, value in flags.items() if value)]


def _run_step(options: Options, command: list[str]) -> int:
    if options.value("cpu-bind", "none") not in ("q", "quiet", "no", "none"):
        SRUN.warn(options["cpu-bind"].describe("ignored, because a node's tasks share the job's CPUs"))
    with socket.socket(socket.AF_UNIX) as connection:
        if connection.connect_ex(f"\0{os.environ[allocation.SOCKET_VARIABLE]}"):
            raise CliError("the job has ended")
        job, _ = Channel(connection).receive()
        step = Step(options, job, tasks := lay_out(options, job))
        nodes = sorted({task["node"] for task in tasks})
        Channel(connection).send({"nodes": nodes})
        for node in nodes:
            if not (descriptors := socket.recv_fds(connection, 1, 1)[1]):
                raise CliError(f"cannot reach the job's launcher on {job['nodes'][node]}")
            step.channels[node] = Channel(socket.socket(fileno=descriptors[0]))
    return step.run(command)


def lay_out(options: Options, job: Message) -> list[Message]:
    """Assign each task a node, and the positions of its GPUs among the node's. Raises CliError."""
    plan, names, named = job["plan"], job["nodes"], options.value("nodelist", [])
    if unknown := [name for name in named if name not in names]:
        raise options.error("nodelist", f"{unknown[0]} is not one of the job's nodes, {','.join(names)}")
    total, per_node = options.value("ntasks", 0), options.value("ntasks-per-node", 0)
    size = options.value("nodes", len(set(named)) or min(ceil_div(total, per_node or 1) or len(names), len(names)))
    if size > len(names):
        raise options.error("nodes", f"the job has only {len(names)}")
    nodes = sorted(sorted(range(len(names)), key=lambda node: names[node] not in named)[: min(size, total or size)])
    counts = [plan["tasks"][node] for node in nodes]
    counts = allocation.spread(total or per_node * size, len(nodes)) if total or per_node else counts
    if 0 < plan["cpus"] < (cpus := counts[0] * options.value("cpus-per-task", 1)):
        raise CliError(f"the step needs {cpus} CPUs per node, but the job has {plan['cpus']}")
    available, per_task, per_gpu = (
        values.gpus(job["variables"].get(f"SLURM_{name}", "0")).number
        for name in ("GPUS_ON_NODE", "GPUS_PER_TASK", "NTASKS_PER_GPU")
    )
    shared = ceil_div(options.value("gpus").number, len(nodes)) if "gpus" in options else None
    if (wanted := per_task * counts[0] if shared is None else shared) > available:
        raise CliError(f"the step needs {wanted} GPUs per node, but the job has {available}")

    def gpus(local: int) -> Sequence[int]:
        if shared is not None or not (per_task or per_gpu):
            return range(available if shared is None else shared)
        return range(local * per_task, (local + 1) * per_task) if per_task else [local // per_gpu % available]

    places = [(node, local) for node, count in zip(nodes, counts, strict=True) for local in range(count)]
    return [{"id": n, "node": node, "local": local, "gpus": [*gpus(local)]} for n, (node, local) in enumerate(places)]


def _step_variables(options: Options, job: Message, tasks: Sequence[Message], task: Message) -> dict[str, str]:
    counts = Counter(each["node"] for each in tasks)
    variables = {
        **dict.fromkeys(("STEP_ID", "STEPID"), job["step"]),
        **dict.fromkeys(("NTASKS", "NPROCS", "STEP_NUM_TASKS"), len(tasks)),
        **dict.fromkeys(("NNODES", "STEP_NUM_NODES"), len(counts)),
        **dict.fromkeys(("TASKS_PER_NODE", "STEP_TASKS_PER_NODE"), allocation.format_counts(list(counts.values()))),
        "STEP_NODELIST": allocation.format_hosts([job["nodes"][node] for node in counts]),
        "PROCID": task["id"],
        "LOCALID": task["local"],
        "NODEID": list(counts).index(task["node"]),
        "GTIDS": ",".join(str(each["id"]) for each in tasks if each["node"] == task["node"]),
        **({"CPUS_PER_TASK": options.value("cpus-per-task")} if "cpus-per-task" in options else {}),
    }
    node = {"SLURMD_NODENAME": job["nodes"][task["node"]]}
    return node | {f"SLURM_{name}": str(value) for name, value in variables.items()}


class Step:
    """Relays the input, output and signals of a step's tasks. Only `srun` writes their output files."""

    def __init__(self, options: Options, job: Message, tasks: list[Message]) -> None:
        self.channels: dict[int, Channel] = {}
        self._job = job
        self._tasks = [task | {"variables": _step_variables(options, job, tasks, task)} for task in tasks]
        self._is_by_line = len(tasks) > 1 and "unbuffered" not in options
        self._codes: dict[int, int] = {}
        self._fed = {task["node"]: threading.Semaphore(0) for task in tasks}
        self._writing = threading.Lock()
        patterns = {1: options.value("output"), 2: options.value("error", options.value("output"))}
        paths = {
            (task["id"], stream): allocation.expand_pattern(pattern, job["variables"] | task["variables"])
            for task in self._tasks
            for stream, pattern in patterns.items()
            if pattern
        }
        opened = {path: allocation.open_output(path, append=job["plan"]["append"]) for path in set(paths.values())}
        self._files = {key: opened[path] for key, path in paths.items()}

    def run(self, command: list[str]) -> int:
        """Return the highest exit code."""
        request = {
            "command": command,
            "directory": str(Path.cwd()),
            "environment": self._job["variables"] | {**os.environ},
        }
        for node, channel in self.channels.items():
            channel.send(request | {"tasks": [task for task in self._tasks if task["node"] == node]})
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, lambda received, _stack: self._broadcast({"signal": received}))
        in_background(self._feed)
        for thread in [in_background(self._receive, node) for node in self.channels]:
            thread.join()
        return max(self._codes.get(task["id"], 1) for task in self._tasks)

    def _broadcast(self, frame: Message, data: bytes = b"") -> None:
        for channel in self.channels.values():
            channel.send(frame, data)

    def _feed(self) -> None:
        with suppress(OSError):
            while chunk := os.read(0, CHUNK_BYTES):
                self._broadcast({}, chunk)
                for acknowledgement in self._fed.copy().values():
                    acknowledgement.acquire()
        self._broadcast({})

    def _receive(self, node: int) -> None:
        name, partial = self._job["nodes"][node], dict[tuple[int, int], bytes]()
        running = {task["id"] for task in self._tasks if task["node"] == node}
        for frame, data in self.channels[node]:
            if "fed" in frame:
                self._fed[node].release()
            elif "stream" in frame:
                key = frame["task"], frame["stream"]
                text = partial.pop(key, b"") + data
                end = text.rfind(b"\n") + 1 if self._is_by_line and len(text) < 2 * CHUNK_BYTES else len(text)
                partial[key] = text[end:]
                self._write(*key, text[:end])
            else:
                task, code = frame["task"], frame["exit"]
                for stream in (1, 2):
                    self._write(task, stream, partial.pop((task, stream), b""))
                self._codes[task] = code if code >= 0 else 128 - code
                if code:
                    result = f"Exited with exit code {code}" if code > 0 else signal.strsignal(-code)
                    self._report(f"{name}: task {task}: {result}")
                running.remove(task)
                if not running:
                    self._fed.pop(node).release()
                    return
        self._report(f"lost the connection to {name}")
        self._broadcast({"signal": signal.SIGKILL})

    def _write(self, task: int, stream: int, data: bytes) -> None:
        try:
            with self._writing:
                write_all(self._files.get((task, stream), stream), data)
        except OSError as error:
            if not isinstance(error, BrokenPipeError):
                self._report(f"cannot write the output of task {task}: {error.strerror}")
            os._exit(1)  # the launchers kill the tasks

    def _report(self, problem: str) -> None:
        with self._writing, suppress(OSError):
            write_all(2, f"srun: error: {problem}\n".encode())
