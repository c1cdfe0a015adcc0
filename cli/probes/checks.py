"""Which probe jobs a node gets, and what their outcomes mean."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from importlib.resources import files
from typing import NamedTuple

from rmctl.cli.diagnosis import DoctorFinding
from rmctl.cli.views.wire import Document, blocker, ready, status
from rmctl.resources.records.images import JOB_DIRECTORY

SHELL_IMAGE, PYTHON_IMAGE = "busybox:stable", "python:3-slim"
PROCESS, CONTAINER, GPU = "process", "container", "gpu"
TIME_LIMIT_SECONDS = 60
LIMIT_MIB, USED_MIB = 32, 128
OPEN_DEVICES = """
IFS=,
for path in $RM_DEVICE_PATHS; do
    if error=$( (exec 3<>"$path") 2>&1 ); then printf 'ok\\t%s\\tcan be opened\\n' "$path"
    else printf "FAIL\\t%s\\tcannot be opened (%s): add the agent's user to its group\\n" "$path" "${error##*: }"; fi
done
"""
WITH_PYTHON = """
command -v python3 >/dev/null && exec python3 probe
printf 'warn\\twas not checked, because there is no python3; for containers, pass an --image that has it\\n'
"""
UNLIMITED = {
    PROCESS: "run the agent under its systemd units, on a machine with cgroup v2",
    CONTAINER: "give the container engine the memory controller of cgroup v2",
}


class DoctorProbe(NamedTuple):
    """A check that needs a job. `subject` is empty, `memory`, or a device class."""

    driver: str
    subject: str = ""
    devices: int = 0

    @property
    def label(self) -> str:
        return f"{self.driver} {self.subject}".strip()

    @property
    def limits_memory(self) -> bool:
        return self.subject == "memory" and not self.devices

    def entry(self, image: str) -> Document:
        """Return the job entry, without its name and its placement."""
        requirements: Document = {"requiredCapacity": 0.01, "onRuntimeFailure": "drop", "essential": False}
        entry: Document = {"command": ["true"], "timeLimitSeconds": TIME_LIMIT_SECONDS, "requirements": requirements}
        if self.limits_memory:
            entry["command"] = ["dd", "if=/dev/zero", "of=/dev/null", f"bs={USED_MIB}M", "count=1"]
            requirements["requiredMemoryMiB"] = LIMIT_MIB
        elif self.devices:
            requirements["devices"] = [{"class": self.subject, "count": self.devices}]
            program = files(__package__).joinpath("gpu_probe.py").read_text() if self.subject == GPU else OPEN_DEVICES
            command = ["sh", "-c", WITH_PYTHON] if self.subject == GPU else ["sh", "probe"]
            entry |= {"command": command, "files": {"probe": program}}
        if self.driver == CONTAINER:
            default = PYTHON_IMAGE if self.subject == GPU else SHELL_IMAGE
            entry |= {"image": image or default, "workingDir": JOB_DIRECTORY}
        return entry

    def judge(self, job: Document, output: str) -> list[DoctorFinding]:
        """Interpret the job, which may not have finished in time."""
        ended = status(job).get("lastExit") or {}
        has_completed = status(job).get("phase") == "completed"
        if self.limits_memory and ended.get("cause") == "outOfMemory":
            return [DoctorFinding("ok", self.label, f"was killed at its limit of {LIMIT_MIB} MiB")]
        if not has_completed:
            problem = (output.splitlines() or [blocker(job).get("message") or ready(job).message])[-1]
            return [DoctorFinding("FAIL", self.label, problem.removeprefix("rmctl: "))]
        if self.limits_memory:
            message = f"used {USED_MIB} MiB despite a limit of {LIMIT_MIB} MiB: {UNLIMITED[self.driver]}"
            return [DoctorFinding("FAIL", self.label, message)]
        rows = (line.split("\t", 2) for line in output.splitlines() if line.startswith(("ok\t", "warn\t", "FAIL\t")))
        findings = [DoctorFinding(state, self.label, " ".join(rest)) for state, *rest in rows]
        if self.devices and not findings:
            return [
                DoctorFinding("warn", self.label, "started, but opened nothing, because the devices have no `paths`")
            ]
        return findings or [DoctorFinding("ok", self.label, "ran and exited")]


def plan_probes(node: Document) -> Iterator[DoctorProbe | DoctorFinding]:
    """Yield the probes for the node's diagnosis, and a finding for whatever cannot be probed."""
    free = Counter(each["class"] for each in node["devices"] if each["healthy"] and not each["booked"])
    for driver in (PROCESS, CONTAINER):
        if driver in node["drivers"]:
            yield from (DoctorProbe(driver), DoctorProbe(driver, "memory"))
            yield from (DoctorProbe(driver, kind, count) for kind, count in sorted(free.items()))
        else:
            cause = "has no container engine" if driver == CONTAINER else "runs only containers"
            yield DoctorFinding("warn", driver, f"was not checked, because the agent {cause}")
    for device in node["devices"]:
        if not device["healthy"]:
            yield DoctorFinding(
                "FAIL", device["class"], f"{device['id']} is unhealthy, or only just recovered; see the agent's log"
            )
        elif device["booked"]:
            yield DoctorFinding("warn", device["class"], f"{device['id']} was not checked, because it is allocated")
