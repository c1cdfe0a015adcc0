"""Starts a new release's server on a copy of the database."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from urllib.parse import urlencode

from rmctl.cli.setup.host.facts import REHEARSAL_PARENT
from rmctl.cli.setup.host.server_api import open_response, request
from rmctl.cli.setup.host.system import COMMAND_TIMEOUT_SECONDS, StepFailed, run_in_unit, unit_properties

SANDBOX = (
    "PrivateNetwork=yes",
    "PrivateTmp=yes",  # systemd deletes the copy when the unit stops, whoever has been killed
    "ProtectSystem=strict",
    "ProtectHome=yes",
    "NoNewPrivileges=yes",
    "UMask=0077",
    f"RuntimeMaxSec={COMMAND_TIMEOUT_SECONDS}",
)


@dataclass(frozen=True)
class Rehearsal:
    start_seconds: float
    spec_problems: list[str]


def rehearse(release: str, data: str) -> Rehearsal:
    """Run the release's copy of this module in a sandbox, as the server's user."""
    properties = (*SANDBOX, f"User={unit_properties('server')['User']}")
    program = (f"{release}/bin/python", "-I", "-m", __name__)
    arguments = json.dumps([data, _network_namespace()])
    return Rehearsal(**json.loads(run_in_unit(properties, program, arguments)))


def _rehearse_in_sandbox(data: str, host_namespace: int) -> Rehearsal:
    if _network_namespace() == host_namespace:  # systemd ignores PrivateNetwork where it is unavailable
        raise StepFailed("systemd cannot isolate it from the network; upgrade by hand (docs/reference/installation.md)")
    with tempfile.TemporaryDirectory(dir=REHEARSAL_PARENT) as scratch:
        # Unlike `rmctl backup`, a plain download is not recorded, so `doctor` still asks for a real backup.
        with open_response(data, "backup", {}) as response, Path(scratch, "state.db").open("wb") as copy:
            if response.status != 200:
                raise StepFailed(f"cannot copy the database: {json.load(response).get('message')}")
            shutil.copyfileobj(response, copy)
        return _start_server(scratch, _member_flags(data))


def _member_flags(data: str) -> tuple[str, ...]:
    """A database with personal bundles can be opened only with --members, for which any group will do."""
    from rmctl.resources.labels import PERSONAL_LABEL  # only the sandbox has the release's other modules

    if not request(data, f"bundles?{urlencode({'labelSelector': f'{PERSONAL_LABEL}=true'})}")["items"]:
        return ()
    return ("--members", "root", "--http", "127.0.0.1:7443")


def _start_server(data: str, flags: tuple[str, ...]) -> Rehearsal:
    """The server gets no settings, secrets or custom kinds, and applies no effects."""
    started_at, last_line = time.monotonic(), "the server exited without a message"
    with subprocess.Popen(
        [f"{sys.prefix}/bin/rmctl", "server", "--data", data, *flags],
        env={"PATH": os.defpath, "HOME": data, "RM_SERVER_EFFECTS": "record", "RM_SERVER_LOGINSOCKET": f"{data}/login"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
    ) as server:
        try:
            for line in server.stdout or ():
                if line.startswith("rmctl server ready"):
                    seconds = time.monotonic() - started_at
                    checks = request(data, "diagnosis")["specProblems"]
                    return Rehearsal(seconds, [problem for problems in checks.values() for problem in problems])
                last_line = line.strip().removeprefix("rmctl: error: ")
        finally:
            server.kill()
    raise StepFailed(last_line)


def _network_namespace() -> int:
    return Path("/proc/self/ns/net").stat().st_ino


if __name__ == "__main__":
    try:
        print(json.dumps(asdict(_rehearse_in_sandbox(*json.load(sys.stdin)))))
    except (StepFailed, OSError) as error:
        sys.exit(str(error))
