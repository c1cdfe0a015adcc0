"""`srun`: runs a step on the nodes of the current job, or a one-off command if there is no job."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from rmctl.cli.client.session import Session
from rmctl.cli.errors import CliError
from rmctl.cli.slurm import allocation
from rmctl.cli.slurm import options as values
from rmctl.cli.slurm.channel import CHUNK_BYTES, Channel, Message, in_background
from rmctl.cli.slurm.options import Option, Syntax, value_of
from rmctl.cli.slurm.request import Options, merge, read_request
from rmctl.cli.slurm.steps import write_all

STEP_OPTIONS = """D,chdir= cpu-bind= cpu_bind= cpus-per-gpu= c,cpus-per-task= e,error= exact exclusive export= G,gpus=
    gpus-per-node= gpus-per-task= gres= K,kill-on-bad-exit? l,label mpi= w,nodelist= N,nodes= n,ntasks= ntasks-per-node=
    open-mode= o,output= O,overcommit overlap u,unbuffered"""
JOB_OPTIONS = "mem= mem-per-cpu= mem-per-gpu= p,partition= pty t,time="
"""These apply only outside a job."""
SRUN = Syntax("srun", "COMMAND [ARGUMENT]...", f"{STEP_OPTIONS} {JOB_OPTIONS}", "A,account= J,job-name= q,qos= W,wait=")
ONE_OFF_OPTIONS = set(
    """cpus-per-gpu cpus-per-task gpus gpus-per-node gpus-per-task gres nodelist nodes ntasks ntasks-per-node unbuffered
    mem mem-per-cpu mem-per-gpu partition pty time""".split()
)
UNBOUND = ("q", "quiet", "no", "none")


def srun(session: Session, words: Sequence[str]) -> int:
    flags, command = SRUN.parse(words)
    if not command:
        raise CliError("a command is required")
    SRUN.warn_of_ignored(flags)
    options = merge([option for option in flags if option.name not in SRUN.ignored])
    if allocation.SOCKET_VARIABLE in os.environ:
        return _run_step(options, command)
    if "SLURM_STEP_ID" in os.environ:
        raise CliError("a step can be started only on the job's first node")
    from rmctl.cli.typer_app import call

    return call("run", [*one_off_flags(options), "--", *command], session)


def one_off_flags(options: Options) -> list[str]:
    request, hint = read_request(options), "submit it as a job: sbatch --wrap 'srun …'"
    for name in options.keys() - ONE_OFF_OPTIONS:
        raise CliError(options[name].describe("is supported only within a job"), hint=hint)
    if sum(request.tasks) > 1:
        raise CliError("outside a job, srun can run only one task", hint=hint)
    seconds = value_of(options, "time", values.time_limit, 0)
    flags = {
        "cpu": request.cpus,
        "cores": request.cpus,
        "memory": request.memory_mib,
        "gpus": request.gpus and f"{request.gpu_model}:{request.gpus}".removeprefix(":"),
        "node": request.node,
        "pool": value_of(options, "partition", str, ""),
        "time": seconds and f"{seconds}s",
    }
    return ["-it" if "pty" in options else "-i", *(f"--{name}={value}" for name, value in flags.items() if value)]


def _run_step(options: Options, command: list[str]) -> int:
    _check_step_options(options)
    with socket.socket(socket.AF_UNIX) as connection:
        launcher = Channel(connection)
        try:
            connection.connect(f"\0{os.environ[allocation.SOCKET_VARIABLE]}")
            job, _ = launcher.receive()
        except OSError as error:
            raise CliError(f"cannot reach the job's launcher, so the job has probably ended: {error}") from None
        tasks = lay_out(options, job)
        step = Step(options, job, tasks)
        launcher.send({"tasks": [{"node": task["node"], "gpus": task["gpus"]} for task in tasks]})
        for node in dict.fromkeys(task["node"] for task in tasks):
            if not (descriptors := socket.recv_fds(connection, 1, 1)[1]):
                raise CliError(f"cannot reach the job's launcher on {job['nodes'][node]}")
            step.channels[node] = Channel(socket.socket(fileno=descriptors[0]))
        return step.run(command)


def _check_step_options(options: Options) -> None:
    value_of(options, "export", lambda text: values.one_of("ALL")(text.upper()), "")
    if value_of(options, "mpi", str, "none") != "none":
        raise CliError(options["mpi"].describe("is not supported: srun starts unconnected copies of the command"))
    if "pty" in options:
        raise CliError("--pty is supported only outside a job", hint="use `rmctl exec -it`")
    for name, option in options.items():
        if name.startswith("mem") or name in ("partition", "time"):
            SRUN.warn(option.describe("ignored, because steps share the job's allocation"))
        elif name == "cpu-bind" and option.value not in UNBOUND:
            SRUN.warn(option.describe("ignored, because a node's tasks share the job's CPUs"))


def lay_out(options: Options, job: Message) -> list[Message]:
    """Assign each task a node and GPUs, preferring those that the running steps use least. Raises CliError."""
    plan, names = job["plan"], job["nodes"]
    named = value_of(options, "nodelist", values.hosts, [])
    if unknown := [name for name in named if name not in names]:
        raise CliError(options["nodelist"].describe(f"{unknown[0]} is not one of the job's nodes, {','.join(names)}"))
    total, per_node = (value_of(options, name, values.positive, 0) for name in ("ntasks", "ntasks-per-node"))
    needed = -(-total // (per_node or 1)) or len(names)
    size = value_of(options, "nodes", values.node_count, len(set(named)) or min(needed, len(names)))
    if size > len(names):
        raise CliError(options["nodes"].describe(f"the job has only {len(names)}"))
    load = Counter(task["node"] for task in job["running"])
    nodes = sorted(range(len(names)), key=lambda node: (names[node] not in named, load[node]))
    nodes = sorted(nodes[: min(size, total or size)])
    counts = allocation.spread(total or per_node * size, len(nodes)) if total or per_node else None
    counts = counts or [plan["tasks"][node] for node in nodes]
    cpus = counts[0] * value_of(options, "cpus-per-task", values.positive, 1)
    if 0 < plan["cpus"] < cpus and not options.keys() & {"overcommit", "overlap"}:
        raise CliError(f"the step needs {cpus} CPUs per node, but the job has {plan['cpus']}")

    available = int(job["variables"].get("SLURM_GPUS_ON_NODE", 0))
    per_task = value_of(options, "gpus-per-task", values.gpus, ("", 0))[1]
    shares = [-(-options["gpus"].parse(values.gpus)[1] // len(nodes))] if "gpus" in options else []
    shares += [options["gres"].parse(values.gres)[1]] if "gres" in options else []
    shares += [options["gpus-per-node"].parse(values.gpus)[1]] if "gpus-per-node" in options else []
    per_task = per_task or (0 if shares else plan["gpus_per_task"])
    if (wanted := max([per_task * counts[0], *shares])) > available:
        raise CliError(f"the step needs {wanted} GPUs per node, but the job has {available}")
    per_gpu = int(job["variables"].get("SLURM_NTASKS_PER_GPU", 0))
    tasks: list[Message] = []
    for node, count in zip(nodes, counts, strict=True):
        used = Counter(gpu for task in job["running"] if task["node"] == node for gpu in task["gpus"] or ())
        free = sorted(range(available), key=used.__getitem__)
        for local in range(count):
            gpus = free[local * per_task : (local + 1) * per_task] if per_task else free[:wanted] if shares else None
            gpus = [free[local // per_gpu % available]] if per_gpu and gpus is None else gpus
            tasks.append({"id": len(tasks), "node": node, "local": local, "gpus": gpus and sorted(gpus)})
    return tasks


def step_variables(options: Options, job: Message, tasks: Sequence[Message], task: Message) -> dict[str, str]:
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
        **({"CPUS_PER_TASK": options["cpus-per-task"].value} if "cpus-per-task" in options else {}),
        **({"LAUNCH_NODE_IPADDR": os.environ["RM_NODE_ADDRESS"]} if "RM_NODE_ADDRESS" in os.environ else {}),
    }
    node = {"SLURMD_NODENAME": job["nodes"][task["node"]]}
    return node | {f"SLURM_{name}": str(value) for name, value in variables.items()}


class Step:
    """Relays the input, output and signals of a step's tasks. Only `srun` writes their output files."""

    def __init__(self, options: Options, job: Message, tasks: list[Message]) -> None:
        self.channels: dict[int, Channel] = {}
        self._options = options
        self._job = job
        self._tasks = [task | {"variables": step_variables(options, job, tasks, task)} for task in tasks]
        self._is_by_line = "label" in options or (len(tasks) > 1 and "unbuffered" not in options)
        self._kills_on_failure = value_of(options, "kill-on-bad-exit", values.one_of("", "0", "1"), "0") != "0"
        self._files = self._open_files()
        self._codes: dict[int, int] = {}
        self._fed = {task["node"]: threading.Semaphore(0) for task in tasks}
        self._writing = threading.Lock()

    def _open_files(self) -> dict[tuple[int, int], int]:
        """Return the descriptor for each task and stream."""
        default = "append" if self._job["plan"]["append"] else "truncate"
        append = value_of(self._options, "open-mode", values.one_of("append", "truncate"), default) == "append"
        output = self._options.get("output")
        opened, files = dict[str, int](), dict[tuple[int, int], int]()
        for task in self._tasks:
            for stream, option in ((1, output), (2, self._options.get("error", output))):
                files[task["id"], stream] = (
                    stream if option is None else self._open(option, task, opened, append=append)
                )
        return files

    def _open(self, option: Option, task: Message, opened: dict[str, int], *, append: bool) -> int:
        path = allocation.expand_pattern(option.value, self._job["variables"] | task["variables"])
        if path not in opened:
            try:
                opened[path] = allocation.open_output(os.devnull if path == "none" else path, append=append)
            except OSError as error:
                raise CliError(option.describe(f"cannot open {path}: {error.strerror}")) from None
        return opened[path]

    def run(self, command: list[str]) -> int:
        """Return the highest exit code."""
        directory = os.path.abspath(value_of(self._options, "chdir", str, "."))  # noqa: PTH100 - keeps symbolic links
        environment = self._job["variables"] | dict(os.environ)
        for node, channel in self.channels.items():
            tasks = [task for task in self._tasks if task["node"] == node]
            channel.send({"command": command, "directory": directory, "environment": environment, "tasks": tasks})
        for name in ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2"):
            signal.signal(getattr(signal, f"SIG{name}"), lambda number, _frame: self._broadcast({"signal": number}))
        in_background(self._feed)
        for thread in [in_background(self._receive, node) for node in self.channels]:
            thread.join()
        return max(self._codes.get(task["id"], 1) for task in self._tasks)

    def _broadcast(self, message: Message, data: bytes = b"") -> None:
        for channel in self.channels.values():
            channel.send(message, data)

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
        for message, data in self.channels[node]:
            if "fed" in message:
                self._fed[node].release()
            elif "stream" in message:
                key = message["task"], message["stream"]
                text = partial.pop(key, b"") + data
                end = text.rfind(b"\n") + 1 if self._is_by_line and len(text) < 2 * CHUNK_BYTES else len(text)
                partial[key] = text[end:]
                self._write(key, text[:end])
            else:
                for key in ((message["task"], 1), (message["task"], 2)):
                    self._write(key, partial.pop(key, b""))
                self._record_exit(name, message["task"], message["exit"])
                running.remove(message["task"])
                if not running:
                    self._fed.pop(node).release()
                    return
        self._report(f"lost the connection to {name}")
        self._broadcast({"signal": signal.SIGKILL})

    def _write(self, key: tuple[int, int], data: bytes) -> None:
        if "label" in self._options:
            label = f"{key[0]:{len(str(len(self._tasks) - 1))}}: ".encode()
            data = b"".join(label + line + b"\n" for line in data.removesuffix(b"\n").split(b"\n") if data)
        try:
            with self._writing:
                write_all(self._files[key], data)
        except OSError as error:
            if not isinstance(error, BrokenPipeError):
                self._report(f"cannot write the output of task {key[0]}: {error.strerror}")
            os._exit(1)  # the launchers kill the tasks

    def _record_exit(self, node: str, task: int, code: int) -> None:
        self._codes[task] = code if code >= 0 else 128 - code
        if code:
            result = f"Exited with exit code {code}" if code > 0 else signal.strsignal(-code)
            self._report(f"{node}: task {task}: {result}")
            if self._kills_on_failure:
                self._broadcast({"signal": signal.SIGTERM})

    def _report(self, problem: str) -> None:
        with self._writing, suppress(OSError):
            write_all(2, f"srun: error: {problem}\n".encode())
