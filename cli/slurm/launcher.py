"""`rmctl slurm-run`: the command of every job that `sbatch` submits.

Rank 0 runs the script, and every rank runs the tasks of its steps. The code for steps is loaded only when it is needed.
"""

# Importing pathlib would slow down the start of every task.
# ruff: noqa: PTH100, PTH109, PTH123
from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

from rmctl.cli.slurm import allocation
from rmctl.cli.slurm.allocation import SECRET_VARIABLE, SIGNALS, SOCKET_VARIABLE

TYPE_CHECKING = False
GANG_VARIABLES = ("PET_", "MASTER_ADDR", "MASTER_PORT", "NODE_RANK")
"""Slurm does not set these, and their port is the launcher's own."""

if TYPE_CHECKING:
    from rmctl.cli.slurm.allocation import Plan
    from rmctl.cli.slurm.ranks import Peer
    from rmctl.cli.slurm.steps import Steps


def main() -> int:
    if SECRET_VARIABLE not in os.environ:
        sys.stderr.write("rmctl: error: slurm-run is the command of a job that sbatch has submitted\n")
        return 2
    try:
        return Launcher().run()
    except OSError as error:
        sys.stderr.write(f"rmctl: error: cannot run the batch script: {error}\n")
        return 1


class Launcher:
    def __init__(self) -> None:
        self._script_pid = 0
        self._steps: Steps | None = None
        self._node = os.environ.get("RM_NODE") or socket.gethostname().partition(".")[0]
        self._exported, self._key = allocation.unpack_secret(os.environ.pop(SECRET_VARIABLE))
        with open(allocation.PLAN_FILE, "rb") as file:
            self._plan: Plan = json.load(file)

    def run(self) -> int:
        os.umask(self._plan["umask"])
        self._handle_signals(but=signal.SIGTERM)
        peers: list[Peer] = []
        if len(self._plan["tasks"]) > 1:
            from rmctl.cli.slurm import ranks

            if os.environ["RM_RANK"] != "0":
                leader = ranks.dial(self._key, self._node)
                self._handle_signals()
                steps = self._load_steps()
                ranks.follow(leader, self._key, self._node, steps)
                steps.finish()
                return 0
            peers = ranks.gather(self._key, len(self._plan["tasks"]))
        status = self._run_script([self._node, *(peer.node for peer in peers)], peers)
        for peer in peers:
            peer.control.close()
        if self._steps is not None:
            self._steps.finish()
        return _exit_like(status)

    def _handle_signals(self, but: int = 0) -> None:
        def to_steps(number: int, _frame: object) -> None:
            if number == signal.SIGTERM and self._script_pid:
                notice = f"rmctl: the job was told to stop at {time.strftime('%Y-%m-%dT%H:%M:%S')}\n"
                with suppress(OSError):
                    os.write(2, notice.encode())
            if self._steps is not None:
                self._steps.signal(number)

        def to_script(number: int, _frame: object) -> None:
            if self._script_pid:
                os.kill(self._script_pid, list(SIGNALS)[number - signal.SIGRTMIN])

        for position, number in enumerate(SIGNALS):
            signal.signal(signal.SIGRTMIN + position, to_script)
            if number != but:
                signal.signal(number, to_steps)

    def _load_steps(self) -> Steps:
        from rmctl.cli.slurm.steps import Steps

        self._steps = self._steps or Steps()
        return self._steps

    def _run_script(self, nodes: list[str], peers: list[Peer]) -> int:
        """Return the script's wait status. It stays in this process group, so that a stop reaches it directly."""
        plan, script = self._plan, os.path.abspath(allocation.SCRIPT_FILE)
        with open(script, encoding="utf-8") as file:
            command = [*file.readline()[2:].strip().split(None, 1), script, *plan["arguments"]]
        try:
            os.chdir(plan["directory"])
        except OSError as error:
            problem = f"cannot enter {plan['directory']} on {self._node}: {error.strerror}"
            os.write(2, os.fsencode(f"rmctl: warning: {problem}; starting in the job's own directory\n"))
        variables = job_variables(plan, nodes)
        paths = [allocation.expand_pattern(pattern, variables) for pattern in (plan["output"], plan["error"])]
        files = {path: allocation.open_output(path, append=plan["append"]) for path in dict.fromkeys(paths)}
        os.dup2(files[paths[0]], 1)
        os.dup2(files[paths[1]], 2)

        listener = socket.socket(socket.AF_UNIX)
        os.environ[SOCKET_VARIABLE] = f"rmctl-steps-{os.urandom(16).hex()}"
        listener.bind(f"\0{os.environ[SOCKET_VARIABLE]}")
        listener.listen(socket.SOMAXCONN)
        threading.Thread(target=self._serve_srun, args=(listener, nodes, peers, variables), daemon=True).start()

        inherited = {name: value for name, value in os.environ.items() if not name.startswith(GANG_VARIABLES)}
        environment = allocation.with_node_variables(inherited | self._exported | variables | {"PWD": os.getcwd()})
        self._handle_signals()
        default = (signal.SIGPIPE, signal.SIGXFSZ)
        self._script_pid = os.posix_spawn(command[0], command, environment, setsigdef=default)
        os.waitid(os.P_PID, self._script_pid, os.WEXITED | os.WNOWAIT)
        pid, self._script_pid = self._script_pid, 0
        return os.waitpid(pid, 0)[1]

    def _serve_srun(
        self, listener: socket.socket, nodes: list[str], peers: list[Peer], variables: dict[str, str]
    ) -> None:
        first, _ = listener.accept()
        from rmctl.cli.slurm import ranks

        job = {"plan": self._plan, "nodes": nodes, "variables": variables}
        ranks.serve_srun(first, listener, job, peers, self._load_steps())


def job_variables(plan: Plan, nodes: list[str]) -> dict[str, str]:
    """Return the variables that Slurm sets for a batch script."""
    number = int(os.environ["RM_JOB"].partition("/")[0].removeprefix(allocation.NAME_PREFIX))
    cpus = plan["cpus"] or len(os.sched_getaffinity(0))
    values: dict[str, object] = {
        "JOB_USER": allocation.user_name(),
        "JOB_UID": os.getuid(),
        "JOB_GID": os.getgid(),
        "CPUS_ON_NODE": cpus,
        "JOB_CPUS_PER_NODE": allocation.format_counts([cpus] * len(nodes)),
        "TASKS_PER_NODE": allocation.format_counts(plan["tasks"]),
        **dict.fromkeys(("JOB_NODELIST", "NODELIST"), allocation.format_hosts(nodes)),
        **dict.fromkeys(("JOB_NUM_NODES", "NNODES"), len(nodes)),
        **dict.fromkeys(("PROCID", "LOCALID", "NODEID", "GTIDS"), 0),
    }
    if plan["array"]:
        ranges = allocation.parse_ranges(plan["array"])
        position = int(os.environ["RM_TASK_INDEX"]) - ranges[0][0]
        values |= {"ARRAY_JOB_ID": number, "ARRAY_TASK_ID": _index_at(ranges, position)}
        number += 1 + position
    values |= dict.fromkeys(("JOB_ID", "JOBID"), number)
    if restarts := int(os.environ["RM_ATTEMPT"]) - 1:
        values["RESTART_COUNT"] = restarts
    if "SLURM_GPUS_ON_NODE" in plan["variables"] and "CUDA_VISIBLE_DEVICES" in os.environ:
        values["JOB_GPUS"] = os.environ["CUDA_VISIBLE_DEVICES"]
    others = {"SLURMD_NODENAME": nodes[0], "HOSTNAME": nodes[0], "ENVIRONMENT": "BATCH"}
    return plan["variables"] | others | {f"SLURM_{name}": str(value) for name, value in values.items()}


def _index_at(ranges: list[range], position: int) -> int:
    for indexes in ranges[:-1]:
        if position < len(indexes):
            return indexes[position]
        position -= len(indexes)
    return ranges[-1][position]


def _exit_like(status: int) -> int:
    """Return the script's exit code, or die of the signal that killed it."""
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    return code if code >= 0 else 128 - code
