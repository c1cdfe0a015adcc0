"""Runs an `exec` command or a probe in the scope of an owner's job, as that owner.

The process starts as root, so it gets nothing of the job but the command. It reads the account and the environment from
the shim's request, which only root can open. Like the shim, this module uses only the standard library.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from rmctl.agent.shim import cgroups
from rmctl.agent.shim.accounts import Account, become
from rmctl.agent.shim.child import SIGNALS_TO_RESET, enter_directory, execute
from rmctl.agent.shim.files import read_json
from rmctl.agent.shim.native import signal
from rmctl.agent.shim.processes import is_running

PASSED_VARIABLES = ("RM_EXEC", "RM_PROBE", "TERM")
EXIT_CANNOT_EXECUTE = 126


def main(directory: str, *command: str) -> None:
    """`directory` is the instance's state directory."""
    try:
        request = _read_request(directory)
        group = request["group"]
        cgroups.move(0, group if os.path.isdir(group) else os.path.join(request["scope"], cgroups.SHIM_LEAF))
        become(Account(*request["account"]))
        os.umask(request["umask"])
        for number in SIGNALS_TO_RESET:
            signal.signal(number, signal.SIG_DFL)
        if not enter_directory(request["submit_dir"]):
            os.chdir(request["env"]["RM_JOB_DIR"])
        passed = {name: os.environ[name] for name in PASSED_VARIABLES if name in os.environ}
        execute(list(command), request["env"] | passed)
    except (OSError, ValueError) as error:
        print(command[0], getattr(error, "strerror", error), sep=": ", file=sys.stderr)
        sys.exit(EXIT_CANNOT_EXECUTE)


def _read_request(directory: str) -> dict[str, Any]:
    shim = read_json(os.path.join(directory, "shim.json"))
    if shim is not None and is_running(shim["pid"], shim["start_time"]):
        process = os.open(f"/proc/{shim['pid']}", os.O_PATH | os.O_CLOEXEC)  # never refers to a later user of the PID
        if is_running(shim["pid"], shim["start_time"]) and (request := read_json(f"/proc/self/fd/{process}/fd/0")):
            return request
    raise ProcessLookupError(0, "the job is not running")
