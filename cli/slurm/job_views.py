"""What `squeue`, `sacct` and `scontrol` say about a job, and which jobs their options select."""

from __future__ import annotations

import json
import os
import pwd
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import cached_property

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import BUNDLE
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import ApiStatusError
from rmctl.cli.slurm import values
from rmctl.cli.slurm.allocation import NAME_PREFIX, PLAN_FILE, expand_pattern, format_hosts, format_ranges, user_name
from rmctl.cli.slurm.formats import NULL, UNKNOWN, Ranked, number, pairs, size
from rmctl.cli.slurm.jobs import ACTIVE_STATES, SlurmJob, find_jobs, list_jobs
from rmctl.cli.slurm.options import Options
from rmctl.cli.views.wire import Document, metadata, spec, status


class JobReader:
    """Fetches the resources behind jobs, each once. `unit` is for sizes; see `size`."""

    def __init__(self, session: Session, unit: str | None = None) -> None:
        self.unit = unit
        self._session = session
        self._documents: dict[Target, Document] = {}

    def find(self, target: Target) -> Document:
        """Return an empty document if the resource has just been deleted."""
        if target not in self._documents:
            try:
                self._documents[target] = self._session.client.get(paths.item(target, target.project))
            except ApiStatusError as error:
                if error.code != 404:
                    raise
                self._documents[target] = {}
        return self._documents[target]

    @cached_property
    def running_peaks(self) -> dict[tuple[str, str], int]:
        """The peak memory so far, in bytes, of the caller's running jobs, by project and name."""
        samples = self._session.client.get(paths.USAGE)["items"]
        return {(sample["project"], sample["name"]): sample["peakMemoryBytes"] for sample in samples}


class JobView:
    """A job's values. Those that are not in its workload row are empty unless the caller can access its project."""

    def __init__(self, job: SlurmJob, reader: JobReader) -> None:
        self.job, self.row, self._reader = job, job.row, reader
        self.details: Document = job.row.get("details") or {}

    @property
    def name(self) -> str:
        return str(self.row["title"] or self.row["name"].rpartition(".")[2] or "-")

    @property
    def user(self) -> str:
        return str(self.row["user"] or "-")

    @cached_property
    def account(self) -> pwd.struct_passwd | None:
        """The submitter's Unix account, if this machine has it."""
        with suppress(KeyError, ValueError):
            return pwd.getpwnam(self.user)
        return None

    @property
    def group(self) -> str:
        import grp

        with suppress(KeyError):
            return grp.getgrgid(self.account.pw_gid).gr_name if self.account else ""
        return ""

    @property
    def hosts(self) -> str:
        return format_hosts(self.job.nodes)

    @property
    def task_ids(self) -> str:
        return self.job.id.partition("_")[2].strip("[]")

    @property
    def node_count(self) -> int:
        return int(self.row["gangSize"] or 1)

    @property
    def cpus(self) -> Ranked:
        return number(self.row["vcpu"] * self.node_count)

    def memory(self, nodes: int = 1) -> Ranked:
        return size(self.row["memoryMiB"] * nodes, "M", self._reader.unit)

    @property
    def gres(self) -> str:
        return f"gres:gpu:{number(self.row['gpus'])}" if self.row["gpus"] else UNKNOWN

    def tres(self, *, by_name: bool = False) -> str:
        """The whole job's resources. `sacct` lists them by name."""
        nodes = self.node_count
        amounts = {"cpu": self.cpus, "mem": self.memory(nodes), "node": nodes, "billing": self.cpus}
        amounts["gres/gpu"] = number(self.row["gpus"] * nodes)
        return pairs(dict(sorted(amounts.items())) if by_name else amounts)

    @property
    def start_at(self) -> float | None:
        """The actual or expected start."""
        if self.job.state != "PENDING":
            return self.job.started_at
        expected = self.details.get("expectedStartAt")
        return max(expected, time.time()) if expected else None

    @property
    def end_at(self) -> float | None:
        """The actual end, or when the time limit will be reached."""
        if self.job.state not in ACTIVE_STATES:
            return self.job.ended_at
        start, limit = self.start_at, self.row["timeLimitSeconds"]
        return start + limit if start and limit else None

    @property
    def seconds_left(self) -> float | None:
        limit = self.row["timeLimitSeconds"]
        return None if limit is None else limit - int(self.job.elapsed_seconds)

    @property
    def pending_seconds(self) -> int:
        return max(0, int((self.job.started_at or self.job.ended_at or time.time()) - self.row["createdAt"]))

    @property
    def expected_hosts(self) -> str:
        ranks = self.job.ranks if self.job.state == "PENDING" else ()
        return format_hosts(sorted({node for row in ranks for node in _details_of(row).get("expectedNodes", ())}))

    @property
    def restarts(self) -> int:
        return max(0, self.job.attempt - 1)

    @property
    def qos(self) -> str:
        if not self.details:
            return ""
        return "preemptible" if self.details["preemptible"] else "normal"

    @property
    def priority(self) -> int | str:
        return int(self.details["priority"]) if self.details else UNKNOWN

    @property
    def nice(self) -> int | str:
        if not self.details:
            return UNKNOWN
        return int(values.PREEMPTIBLE_PRIORITY * self.details["preemptible"] - self.details["priority"])

    @property
    def has_usage(self) -> bool:
        """Usage is recorded when an instance exits, and for an array only as a whole."""
        return bool(self.details and self.job.started_at and self.job.ended_at and not self.row["tasks"])

    @property
    def cpu_seconds(self) -> float:
        return float(sum(_details_of(row)["cpuSeconds"] for row in self.job.ranks)) if self.has_usage else 0

    @property
    def peak_memory(self) -> Ranked | str:
        peak = self.job.task_peak_bytes
        if self.has_usage:
            peak = max(_details_of(row)["peakMemoryBytes"] for row in self.job.ranks)
        elif self.details and self.job.state == "RUNNING" and not self.row["tasks"]:
            peak = max(self._reader.running_peaks.get((row["project"], row["name"]), 0) for row in self.job.ranks)
        return size(peak // 1024, "K", self._reader.unit) if peak else ""

    @property
    def document(self) -> Document:
        return self._reader.find(self.job.target) if self.details else {}

    @property
    def _bundle(self) -> Document:
        return self._reader.find(Target(BUNDLE, self.job.bundle, self.row["project"])) if self.details else {}

    @property
    def comment(self) -> str:
        return str(metadata(self._bundle).get("annotations", {}).get("comment", ""))

    @property
    def features(self) -> str:
        return "&".join(spec(self.document).get("requirements", {}).get("requiredCapabilities") or ())

    @property
    def required_node(self) -> str:
        return str(spec(self.document).get("node") or "")

    @property
    def dependencies(self) -> str:
        """Those of a job that is still waiting for them."""
        if self.job.state != "PENDING" or status(self.document).get("dependenciesMet"):
            return ""
        types = {goal: name for name, goal in values.GOALS.items()}
        return ",".join(
            f"{types.get(goal, goal)}:{entry.partition('/')[0].removeprefix(NAME_PREFIX)}(unfulfilled)"
            for entry, goal in (spec(self.document).get("after") or {}).items()
        )

    def find_file(self, name: str) -> str:
        """Return the text of a file that `sbatch` has stored, or an empty string. Only the bundle has the text."""
        entries = spec(self._bundle).get("jobs", ())
        source = (entries[0].get("files") or {}).get(name, "") if len(entries) == 1 else ""
        return source if isinstance(source, str) else str(source.get("text") or "")

    @cached_property
    def plan(self) -> Document:
        """What `sbatch` has stored for the launcher. Any job can have a file of this name, so its types are unknown."""
        with suppress(ValueError):
            if isinstance(plan := json.loads(self.find_file(PLAN_FILE)), dict):
                return plan
        return {}

    @property
    def task_count(self) -> int | str:
        with suppress(TypeError):
            return sum(self.plan.get("tasks", [self.node_count])) if self.details else UNKNOWN
        return UNKNOWN

    @property
    def cpus_per_task(self) -> object:
        if not self.details:
            return UNKNOWN
        variables = self.plan.get("variables")
        return variables.get("SLURM_CPUS_PER_TASK", 1) if isinstance(variables, dict) else number(self.row["vcpu"])

    @property
    def directory(self) -> str:
        return str(self.plan.get("directory") or spec(self.document).get("submitDir") or "")

    @property
    def command(self) -> str:
        """Empty for `--wrap`, and for a script from standard input."""
        if not self.plan:
            return " ".join(spec(self.document).get("command") or ())
        with suppress(KeyError, TypeError):
            return " ".join([self.plan["script"], *self.plan["arguments"]]) if self.plan["script"] else ""
        return ""

    def path_of(self, stream: str) -> str:
        """Return the file of `output` or `error`. What is not known before the start remains a placeholder."""
        if not isinstance(pattern := self.plan.get(stream), str):
            return NULL
        variables = {
            "SLURM_JOB_ID": "%j" if self.job.is_group else self.job.raw_id,
            "SLURM_ARRAY_JOB_ID": self.job.base_id,
            "SLURMD_NODENAME": next(iter(self.job.nodes), "%N"),
            "SLURM_NODEID": "0",
            "SLURM_PROCID": "0",
            "SLURM_JOB_USER": self.user,
            "SLURM_JOB_NAME": self.name,
        }
        if self.job.tasks:
            variables["SLURM_ARRAY_TASK_ID"] = "%a" if self.job.is_group else format_ranges(self.job.tasks)
        return os.path.join(self.directory, expand_pattern(pattern, variables))  # noqa: PTH118 - it keeps the text


def _details_of(row: Document) -> Document:
    return row.get("details") or {}


def select_jobs(session: Session, options: Options, states: Collection[str]) -> list[SlurmJob]:
    """Apply the options that select whole jobs and arrays: `jobs`, `user`, `me`, `partition`, `name` and `qos`."""
    fields = {"user": "user", "partition": "pool", "name": "title"}
    wanted = {field: options.value(option) for option, field in fields.items() if option in options}
    if "me" in options:
        wanted["user"] = [user_name()]
    if "jobs" in options:
        matches = find_jobs(session, options.value("jobs"))
        jobs = list({(job.target, job.id): job for found in matches for job in found}.values())
    else:
        query = {field: words[0] for field, words in wanted.items() if len(words) == 1}
        jobs = list_jobs(session, query | {"ended": "false" if set(states) <= set(ACTIVE_STATES) else "true"})
    if "qos" in options:
        jobs = [job for job in jobs if JobView(job, JobReader(session)).qos in options.value("qos")]
    return [job for job in jobs if job.state in states and all(job.row[key] in each for key, each in wanted.items())]


def on_nodes(jobs: Iterable[SlurmJob], options: Options) -> list[SlurmJob]:
    """Apply the option `nodelist`."""
    names = set(options.value("nodelist", ()))
    return [job for job in jobs if "nodelist" not in options or names.intersection(job.nodes)]
