"""The shim: a job's parent process, which outlives the agent, stores the job's output and records its exit.

The fork server forks it, and agent/jobs/launch.py sends it a JSON request as standard input. Standard input is an
in-memory file that stays open, so a restarted agent can read the job's environment and secrets from it. The shim uses
only the standard library, and imports nothing once it runs, because the package may have been upgraded since. It holds
the flock `request["lock"]` for as long as it runs; `request["cwd"]` is the open working directory. Its files:

    shim.json   the shim's PID, start time and boot ID; written before the job is forked, but not synced
    job.json    the job's PID and start times; synced before the job executes its first instruction
    stop.json   a stop request with its grace period, cause and reason; read after SIGTERM
    reason.json the cause and reason of a container's exit, if the exit code does not convey them
    cause.json  why the job is ending, unless it exits on its own; written before the signal and before exit.json
    exit.json   how the job exited; written once all of its processes are gone
    log, log.1  links to the two most recent log files; see output.py

The agent writes stop.json before sending SIGTERM, so a SIGTERM without it means that the machine is shutting down.
The cause is not part of exit.json, because older agents reject unknown fields there.
"""

from __future__ import annotations

import errno
import json
import os
from contextlib import suppress
from typing import Any

from rmctl.agent.shim import cgroups
from rmctl.agent.shim.child import HANDLED_SIGNALS, IGNORED_SIGNALS, Child, open_stdin
from rmctl.agent.shim.files import encode_json, read_fence, read_json, read_to_end, replace_json, reserve
from rmctl.agent.shim.monitor import JobMonitor
from rmctl.agent.shim.native import become_subreaper, signal
from rmctl.agent.shim.output import Writer
from rmctl.agent.shim.processes import boot_id, boottime, start_time


def main(directory: str) -> int:
    """Run one job. An older agent whose package has been upgraded calls this in a new interpreter instead."""
    try:
        request = json.loads(read_to_end(0).decode())
    except ValueError:
        return 1  # an older agent, which uses a pipe, died while writing the request
    for handle in (request["lock"], request["cwd"]):
        os.set_inheritable(handle, False)
    become_subreaper()
    wakeup_fd = _install_signal_handlers()
    pid = os.getpid()
    identity = {"pid": pid, "start_time": start_time(pid), "boot_id": boot_id()}
    replace_json(os.path.join(directory, "shim.json"), identity, sync="none")
    for name in ("exit.json", "stop.json", "cause.json"):
        reserve(os.path.join(directory, name))
    if request["fence"] is not None and boottime() >= read_fence(request["fence"]):
        _respond({"errno": errno.EHOSTUNREACH, "error": "cut off from the server"})
        return 1
    child = Child(directory, request)
    failure = child.start()
    if failure is not None:
        os.unlink(os.path.join(directory, "job.json"))
        cgroups.remove(request["group"])
        _respond({"errno": failure[0], "error": failure[1]})
        return 1
    _respond({"pid": child.pid})
    JobMonitor(directory, request, child, Writer(directory, request["output"]), wakeup_fd).run()
    _explain_exit(child, request["group"], directory)
    if request["clear"]:
        _run_cleanup(request)
    replace_json(os.path.join(directory, "exit.json"), _exit_record(child))
    cgroups.remove(request["group"])
    return 0


def _install_signal_handlers() -> int:
    """Install the signal handlers, and return a descriptor that becomes readable on SIGTERM or SIGCHLD."""
    wakeup_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
    for number in HANDLED_SIGNALS:
        signal.signal(number, lambda *_: None)
    for number in IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    return wakeup_fd


def _respond(value: object) -> None:
    """Send one line to the agent, if it is still running, and close the channel."""
    with suppress(OSError):
        os.write(1, encode_json(value) + b"\n")
    os.dup2(os.open("/dev/null", os.O_WRONLY | os.O_CLOEXEC), 1)


def _run_cleanup(request: dict[str, Any]) -> None:
    """Run the cleanup command, which removes anything that outlives the job's processes, and wait for it."""
    command, handle = request["clear"], open_stdin(request)
    pid = os.posix_spawnp(command[0], command, request["env"], file_actions=[(os.POSIX_SPAWN_DUP2, handle, 0)])
    os.waitpid(pid, 0)


def _explain_exit(child: Child, group: str, directory: str) -> None:
    """Record the cause of an unrequested exit, if the kernel or the container engine reports one."""
    if child.cause is not None:
        return
    killed = os.waitstatus_to_exitcode(child.status or 0) == -signal.SIGKILL
    if group and killed and (reason := cgroups.oom_reason(group)):
        child.record_cause("outOfMemory", reason)
    elif (record := read_json(os.path.join(directory, "reason.json"))) is not None:
        child.record_cause(record.get("cause", ""), record["reason"])


def _exit_record(child: Child) -> dict[str, Any]:
    code = os.waitstatus_to_exitcode(child.status or 0)
    return {
        "code": code if code >= 0 else None,
        "signal": -code if code < 0 else None,
        "at": child.ended[0],
        "ran_seconds": child.ended[1] - child.started,
        "reason": child.reason,
    }
