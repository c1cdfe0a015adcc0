"""How `srun` lays out a step, and how the steps of a job share it."""

from __future__ import annotations

import pytest

from rmctl.cli.errors import CliError
from rmctl.cli.slurm.layout import demand_of, tasks_of
from rmctl.cli.slurm.ledger import Ledger, StepClaim
from rmctl.cli.slurm.request import merge
from rmctl.cli.slurm.sbatch import required_paths
from rmctl.cli.slurm.srun import read_programs
from rmctl.cli.slurm.table.srun import SRUN


def flags(text):
    return merge(SRUN.parse(text.split())[0])


class Job:
    """Two nodes, each with two tasks, CPUs and GPUs."""

    def __init__(self, **variables):
        variables = {"JOB_ID": "7", "GPUS_ON_NODE": "2", "MEM_PER_NODE": "100", **variables}
        variables = {f"SLURM_{name}": value for name, value in variables.items()}
        self.job = {"plan": {"tasks": [2, 2], "cpus": 2}, "nodes": ["n1", "n2"], "variables": variables}
        self.ledger, self.claims, self.tasks = Ledger(), [], {}

    def start(self, text):
        """Return the step's tasks as (node, GPUs), or None if it has to wait."""
        options, index = flags(text), len(self.claims)
        demand = demand_of(options, self.job)

        def notify(grant):
            if "waiting" not in grant:
                self.tasks[index] = [
                    (task["node"], task["gpus"]) for task in tasks_of(options, self.job, demand, grant)
                ]

        self.claims.append(StepClaim(demand, notify))
        self.ledger.add(self.claims[-1])
        return self.tasks.get(index)

    def end(self, index):
        self.ledger.remove(self.claims[index])


@pytest.mark.parametrize(
    ("text", "nodes"),
    [
        *[("", "0011"), ("-n1", "0"), ("-n2", "01"), ("-n3", "001"), ("-N1 -n2", "00"), ("-N2 -n1", "0")],
        *[("-n1 -wn2", "1"), ("-n1 -wn1,n2", "0"), ("-xn1", "11"), ("-r1 -n1", "1"), ("-mcyclic", "0101")],
        ("-N1 -n3 -O", "000"),
    ],
)
def test_a_steps_tasks_are_spread_over_its_nodes(text, nodes):
    assert "".join(str(node) for node, _ in Job().start(text)) == nodes


@pytest.mark.parametrize(
    ("text", "variables", "gpus"),
    [
        ("-N1", {}, [[0, 1], [0, 1]]),
        ("-N1", {"GPUS_PER_TASK": "a40:1"}, [[0], [1]]),
        ("-N1", {"NTASKS_PER_GPU": "2"}, [[0], [0]]),
        ("-n1 --gpus=2", {"NTASKS_PER_GPU": "1"}, [[0, 1]]),
        ("-N1 --gpus-per-task=1", {}, [[0], [1]]),
        ("-N1 --gpu-bind=none", {"GPUS_PER_TASK": "1"}, [[0, 1], [0, 1]]),
        ("-n1 --gres=none", {}, [[]]),
    ],
)
def test_tasks_share_or_split_the_gpus(text, variables, gpus):
    assert [each for _, each in Job(**variables).start(text)] == gpus


@pytest.mark.parametrize("text", ["-n5", "-N3", "-c2", "-wn3", "-n1 -G3", "--mem=101", "-xn[1-2]", "-r2", "-N2 -xn1"])
def test_a_step_cannot_exceed_its_job(text):
    with pytest.raises(CliError, match="job"):
        Job().start(text)


@pytest.mark.parametrize(
    ("text", "variables"), [("-n1", {"GPUS_PER_TASK": "1"}), ("-n1 --gpus=1", {}), ("-n1 --gres=gpu:1", {})]
)
def test_concurrent_steps_get_distinct_gpus_and_wait_for_a_free_one(text, variables):
    job = Job(**variables)
    assert [job.start(text) for _ in range(6)] == [[(0, [0])], [(1, [0])], [(0, [1])], [(1, [1])], None, None]

    job.end(4)  # its srun was interrupted
    job.end(2)
    assert (job.tasks.get(4), job.tasks[5]) == (None, [(0, [1])])


@pytest.mark.parametrize(
    ("first", "second", "waits"),
    [
        ("", "-n1", True),
        ("", "-n1 --overlap", False),
        ("--overlap", "-n1", False),
        ("--gres=none", "--gres=none", False),
        ("--gres=none --exact", "--gres=none --exclusive -n1", True),
        ("--gres=none --mem=60", "--gres=none --mem=60", True),
        ("-n1 -wn1", "-n1", False),
        ("-n1 -wn1", "-n1 -wn1", True),
    ],
)
def test_a_step_waits_only_for_what_another_holds(first, second, waits):
    job = Job()
    job.start(first)
    assert (job.start(second) is None) == waits


def test_steps_do_not_wait_for_the_step_that_started_them(monkeypatch):
    job = Job()
    job.start("")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_STEP_ID", "0")
    assert [job.start("-n1 -wn1 -G1") for _ in range(3)] == [[(0, [0])], [(0, [1])], None]


def test_multi_prog_gives_each_task_its_line():
    assert read_programs("# ranks\n\n1,3 odd %t '%o x'\n* rest", 4) == [
        ["rest"],
        ["odd", "1", "0 x"],
        ["rest"],
        ["odd", "3", "1 x"],
    ]
    for text, problem in (("0 a", "task 1"), ("x a", "line 1"), ("* 'a", "line 1")):
        with pytest.raises(CliError, match=problem):
            read_programs(text, 2)


@pytest.mark.parametrize(
    ("output", "paths"),
    [
        ("slurm-%j.out", ["/a/slurm-%j.out"]),
        ("/b/out", ["/b/out"]),
        ("logs/%x/out", ["/a/logs/"]),
        ("%x/out", []),
        ("/dev/stdout", []),
    ],
)
def test_a_node_checks_what_is_known_of_the_paths_before_the_start(output, paths):
    assert required_paths({"directory": "/a", "output": output, "error": output}) == ["/a/", *paths]


def test_a_step_that_excludes_a_node_that_it_needs_is_refused_instead_of_waiting():
    with pytest.raises(CliError, match="--exclude=n2: leaves 1 of the job's nodes, but the step needs 2"):
        Job().start("-N2 -wn1 -xn2")
