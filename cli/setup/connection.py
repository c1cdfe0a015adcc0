"""One SSH session per host, with one root process.

Passwords and tokens travel only on its standard input and output.
"""

from __future__ import annotations

import getpass
import inspect
import json
import os
import re
import select
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple, ParamSpec, TypeVar, get_type_hints

from pydantic import TypeAdapter

from rmctl.cli.errors import BadEnvironment, CliError
from rmctl.cli.output.terminal import safe
from rmctl.cli.setup.host import (
    backups,
    configuration,
    env_files,
    facts,
    rehearsal,
    releases,
    server_api,
    services,
    system,
    uninstall,
)
from rmctl.resources import distributions, installation
from rmctl.store.capacity import offline_facts

P = ParamSpec("P")
T = TypeVar("T")

HOST_MODULES = (
    installation,
    distributions,
    system,
    env_files,
    releases,
    facts,
    offline_facts,
    server_api,
    rehearsal,
    configuration,
    services,
    backups,
    uninstall,
)
SSH_OPTIONS = ("-T", "-oConnectTimeout=30", "-oServerAliveInterval=15", "-oClearAllForwardings=yes")
SSH_FAILED, NO_PYTHON, NO_SUDO = 255, 90, 91
LOGIN_TIMEOUT_SECONDS = 300
CALL_TIMEOUT_SECONDS = 2 * system.COMMAND_TIMEOUT_SECONDS
PASSWORD_PROMPT, STARTED = "RMCTL-SETUP-PASSWORD", "RMCTL-SETUP-STARTED"
MAX_STEP_ERROR_LENGTH = 600
BARE_HOST = "RMCTL-SETUP-BARE-HOST"
# The marker is in lower case here, because sudo quotes a command that it rejects.
BOOTSTRAP = f'import json; print("{STARTED.lower()}".upper(), flush=True); exec(json.loads(input()))'
# These scripts are one line without backslashes, so that every login shell passes them on unchanged.
FIND_SUDO = (
    f"exec 2>&1; PATH={system.SYSTEM_PATH}; "
    f'[ "$(id -u)" = 0 ] || {{ command -v sudo >/dev/null || exit {NO_SUDO}; set -- sudo -S -p {PASSWORD_PROMPT}; }}; '
)
SHELL_SCRIPT = f"""{FIND_SUDO}exec "$@" sh -c 'echo {STARTED.lower()} | LC_ALL=C tr a-z A-Z; eval "$(cat)"'"""
LOADER = """
import sys, types
for name, source in json.loads(input()).items():
    sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(sys.modules[name]))
"""
LOGIN_PROBLEMS = {
    SSH_FAILED: "ssh cannot log in; check the host's name, and set its user, port and key in ~/.ssh/config",
    NO_SUDO: "sudo is not installed; install it, or connect as root@HOST",
}


class HostError(CliError):
    def __init__(self, target: str, problem: str, *, hint: str = "") -> None:
        super().__init__(f"{target}: {problem}", hint=hint)
        self.target, self.problem = target, problem


class SshFailed(HostError):
    """ssh could not reach the host, or was not let in."""


class BareHost(NamedTuple):
    """What a shell can tell about a host that has no suitable Python."""

    ids: tuple[str, ...]
    has_python3: bool
    systemd_version: int | None
    """None unless systemd is running."""


class PythonMissing(HostError):
    def __init__(self, target: str, host: BareHost) -> None:
        super().__init__(target, f"Python {installation.PYTHON_VERSIONS} is not installed")
        self.host = host


def login_script(*, accepts_prerelease: bool) -> str:
    """Start Python. An installation keeps its own interpreter, since another one would mean a new release."""
    check = installation.CHECK_PYTHON if accepts_prerelease else installation.CHECK_FINAL_PYTHON
    start = f"""2>/dev/null && exec "$@" "$(command -v "$python")" -IBS -c '{BOOTSTRAP}'"""
    return (
        f"{FIND_SUDO}program=$(readlink -e {installation.PROGRAM}) && "
        'python=$(readlink -e "${program%/*}/python") && '
        "case $python in /home/*|~root/*) false;; esac && "  # the units cannot read those
        f""""$python" -IS -c '{installation.CHECK_PYTHON}' {start}; """
        f"""for python in {distributions.PYTHONS}; do "$python" -IS -c '{check}' {start}; done; """
        "[ -d /run/systemd/system ] && systemd=$(systemctl --version | head -n 1); "
        f'echo {BARE_HOST} $({distributions.LIST_IDS}) "|$(command -v python3)|$systemd"; exit {NO_PYTHON}'
    )


def parse_bare_host(output: str) -> BareHost:
    ids, python, systemd = output.rpartition(BARE_HOST)[2].partition("\n")[0].split("|")
    version = re.search(r"\d+", systemd)
    return BareHost(tuple(ids.split()), bool(python), int(version[0]) if version else None)


class SudoPasswords:
    """Tries the previous host's password first. Without a terminal, passwords are lines of the standard input."""

    def __init__(self) -> None:
        self._latest = ""

    def attempts(self, target: str) -> Iterator[str]:
        if self._latest:
            yield self._latest
        prompt = f"sudo password on {safe(target)}: "
        while password := self._ask(prompt):
            self._latest = password
            yield password
            prompt = "wrong password; try again: "

    def _ask(self, prompt: str) -> str:
        if not sys.stdin.isatty():
            return sys.stdin.readline().removesuffix("\n")
        with suppress(EOFError):
            return getpass.getpass(prompt)
        return ""


class Connection:
    def __init__(self, target: str, script: str) -> None:
        self.target = target
        command = ["ssh", *SSH_OPTIONS, "--", target, shlex.join(["sh", "-c", script])]
        try:
            self._ssh = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        except FileNotFoundError:
            raise BadEnvironment("ssh is not installed", hint="install the OpenSSH client") from None

    def close(self) -> None:
        with suppress(BrokenPipeError), self._ssh:
            self._ssh.terminate()

    def log_in(self, passwords: SudoPasswords) -> None:
        """Become root through `login_script`, and load the host's modules. Raises HostError."""
        self._become_root(passwords)
        self._send(json.dumps(f"{LOADER}sys.modules[{system.__name__!r}].{system.serve.__name__}()"))
        self._send(json.dumps({module.__name__: inspect.getsource(module) for module in HOST_MODULES}))

    def start_step(self, step: str, passwords: SudoPasswords) -> None:
        """Log in through `SHELL_SCRIPT`, and start a step, which runs to its end even if the client is gone."""
        self._become_root(passwords)
        script = shlex.quote(f"{system.STEP_PRELUDE}\n{step}")
        self._send(
            f"trap '' HUP; umask 022; cd /; export PATH={system.SYSTEM_PATH}\n"
            f'output=$(sh -euc {script} 2>&1 </dev/null) || {{ echo "$output"; exit 1; }}'
        )
        assert self._ssh.stdin is not None
        with suppress(BrokenPipeError):
            self._ssh.stdin.close()

    def wait_for_step(self) -> None:
        """Raises HostError with the end of its output."""
        output = ""
        while chunk := self._receive(CALL_TIMEOUT_SECONDS):
            output += chunk
        if self._ssh.wait():
            last_attempt = " ".join(re.split("rmctl: retrying.*", output)[-1].split())
            raise HostError(self.target, last_attempt[-MAX_STEP_ERROR_LENGTH:] or "the connection was lost")

    def _become_root(self, passwords: SudoPasswords) -> None:
        attempts, output = passwords.attempts(self.target), ""
        problem = "sudo needs a password; run this in a terminal, pass it on the standard input, or connect as root"
        while f"{STARTED}\n" not in output:
            chunk = self._receive(LOGIN_TIMEOUT_SECONDS)
            if not chunk and self._ssh.wait() == NO_PYTHON and BARE_HOST in output:
                raise PythonMissing(self.target, parse_bare_host(output))
            if not chunk:
                refusal = f"cannot become root: {_last_line(output)}; allow the user to run sudo, or connect as root"
                error = SshFailed if self._ssh.wait() == SSH_FAILED else HostError
                raise error(self.target, LOGIN_PROBLEMS.get(self._ssh.wait(), refusal))
            output += chunk
            if PASSWORD_PROMPT in output:
                if (password := next(attempts, None)) is None:
                    raise HostError(self.target, problem)
                self._send(password)
                output, problem = "", "sudo has rejected the password; try again, or connect as root"

    def call(self, function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
        """Run a function from HOST_MODULES on the host. Its arguments must be JSON values. Raises HostError."""
        self._send(json.dumps([function.__module__, function.__name__, arguments, keywords]))
        output = ""
        # Any other line is a warning or a traceback.
        while not (output.endswith("\n") and _last_line(output).startswith('{"')):
            chunk = self._receive(CALL_TIMEOUT_SECONDS)
            if not chunk:
                raise HostError(self.target, _last_line(output) or "the connection was lost")
            output += chunk
        response = json.loads(_last_line(output))
        if "error" in response:
            raise HostError(self.target, response["error"])
        result: T = TypeAdapter(get_type_hints(function)["return"]).validate_python(response["result"])
        return result

    def _send(self, line: str) -> None:
        assert self._ssh.stdin is not None
        with suppress(BrokenPipeError):  # the next read reports it
            self._ssh.stdin.write(f"{line}\n".encode(errors="surrogateescape"))
            self._ssh.stdin.flush()

    def _receive(self, timeout_seconds: float) -> str:
        assert self._ssh.stdout is not None
        poll = select.poll()
        poll.register(self._ssh.stdout, select.POLLIN)
        if not poll.poll(timeout_seconds * 1000):
            raise HostError(self.target, f"no response within {timeout_seconds:g}s")
        return os.read(self._ssh.stdout.fileno(), 1 << 20).decode(errors="replace")


def resolve_host_name(target: str) -> str:
    """Return the name or address that ssh connects to."""
    command = ["ssh", "-G", "-T", "--", target]
    output = subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, timeout=LOGIN_TIMEOUT_SECONDS)
    return next(line.partition(" ")[2] for line in output.splitlines() if line.startswith("hostname "))


def _last_line(output: str) -> str:
    return output.strip().rpartition("\n")[2]
