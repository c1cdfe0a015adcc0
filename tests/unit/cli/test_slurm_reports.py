"""What `squeue`, `sacct`, `sinfo`, `scancel` and `scontrol` make of the server's responses."""

from __future__ import annotations

import time
from datetime import datetime

import pytest

from rmctl.cli.client import paths
from rmctl.cli.main import main
from rmctl.cli.output.time_syntax import start_time
from rmctl.cli.slurm import sacct, sinfo, squeue
from tests.support.fake_api import Response

DETAILS = {"active": True, "priority": 0, "preemptible": False, "expectedStartAt": None, "expectedNodes": []}
DETAILS |= {"cpuSeconds": 0, "peakMemoryBytes": 0}
NOW = time.time()


def a_row(number, **fields):
    row = {"id": number, "project": "default", "name": f"job-{number}.primary.run", "user": "ana", "title": "train"}
    row |= {"notes": {}, "pool": "default", "phase": "running", "reason": "", "finite": True, "verdict": ""}
    row |= {"attempt": 1, "exit": None, "createdAt": NOW - 90, "startedAt": NOW - 60, "endedAt": None}
    row |= {"timeLimitSeconds": 86400, "vcpu": 2.0, "memoryMiB": 1536, "gpus": 0.0, "nodes": ["n1"], "gangSize": None}
    return row | {"rank": 0, "tasks": None, "details": DETAILS} | fields


def a_node(name, pool="default", *, cpus=4, used=0, gpus=(), **status):
    capacity = {"vcpu": {"total": cpus, "cap": cpus, "reserved": used, "free": cpus - used}}
    devices = [{"model": model, "reserved": share} for model, share in gpus]
    status = {"phase": "running", "capacity": capacity, "gpus": devices} | status
    return {"metadata": {"name": name}, "spec": {"pool": pool}, "status": status}


@pytest.fixture
def workload(api):
    return lambda *rows: api.on("GET workload", Response({"now": NOW, "items": list(rows)}))


@pytest.fixture
def lines(rmctl):
    def run(*words):
        result = rmctl(*words)
        assert (result.code, result.err) == (0, "")
        return result.out.splitlines()

    return run


def writes(api):
    return [(request.path.partition("/jobs/")[2], request.body) for request in api.requests if request.method != "GET"]


@pytest.mark.parametrize(
    ("syntax", "readers"), [(squeue.SQUEUE, squeue.FIELDS), (sinfo.SINFO, sinfo.FIELDS), (sacct.SACCT, sacct.COLUMNS)]
)
def test_every_honored_field_has_a_value(syntax, readers):
    entries = syntax.fields["--format"]
    assert {name for name, entry in entries.items() if entry.row.treatment == "honored"} <= readers.keys()
    assert readers.keys() <= entries.keys()


def test_a_gangs_gpus_and_usage_are_summed_over_its_ranks(workload, lines):
    def rank(number, name, seconds, peak):
        details = DETAILS | {"cpuSeconds": seconds, "peakMemoryBytes": peak << 10}
        fields = {"phase": "completed", "endedAt": NOW, "gangSize": 2, "gpus": 4.0, "details": details}
        return a_row(7, name=f"job-7.primary.{name}", rank=number, nodes=[f"n{number}"], **fields)

    workload(rank(0, "run", 30.25, 1000), rank(1, "run-2", 40.25, 3000))
    assert lines("sacct", "-nP", "-j7", "-o", "AllocTRES,ReqMem,TotalCPU,MaxRSS,CPUTime") == [
        "billing=4,cpu=4,gres/gpu=8,mem=3G,node=2|3G|01:10.500|3000K|00:04:00"
    ]
    assert lines("squeue", "-h", "-tall", "-o", '"%b","%C","%m",%.9l') == ['"gres:gpu:4","4","1.50G",1-00:00:00']


def test_another_members_job_shows_its_request_but_nothing_private(api, workload, lines):
    workload(a_row(7, project="user--ben", user="ben", gpus=0.5, details=None))

    assert lines("squeue", "-h", "-o", "%u %b %L %o %Z %k %Q") == ["ben gres:gpu:0.5 23:59:00 (null) (null) (null) N/A"]
    shown = dict(line.strip().split("=", 1) for line in lines("scontrol", "show", "job", "7") if line)
    assert (shown["TresPerNode"], shown.keys() & {"Command", "WorkDir", "StdOut"}) == ("gres:gpu:0.5", set())
    assert len(lines("sacct", "-a", "-P", "-o", "ALL")) == len(lines("squeue", "-o", "%all")) == 2
    assert {request.path.rpartition("/")[2] for request in api.requests} == {"workload"}


@pytest.mark.parametrize("plan", ["[", "[]", '{"tasks": 1, "script": 2, "output": 3, "variables": 4}'])
def test_a_file_that_only_has_the_plans_name_breaks_no_listing(api, workload, lines, plan):
    workload(a_row(7))
    api.on("GET namespaces/default/jobs/job-7.primary.run", Response({"spec": {}}))
    api.on("GET namespaces/default/bundles/job-7", Response({"spec": {"jobs": [{"files": {"slurm.json": plan}}]}}))
    assert lines("squeue", "-h", "-O", "Command:|,StdOut:|,cpus-per-task:") == ["(null)|(null)|2"]


def test_start_lists_pending_jobs_by_their_expected_start(workload, lines):
    soon = DETAILS | {"expectedStartAt": datetime(2099, 1, 2).timestamp(), "expectedNodes": ["n1", "n2"]}  # noqa: DTZ001
    workload(a_row(7), a_row(8, phase="pending"), a_row(9, phase="pending", details=soon))
    assert lines("squeue", "--start", "-ho", "%i %S %Y") == ["9 2099-01-02T00:00:00 n[1-2]", "8 N/A (null)"]


def test_a_bundle_whose_name_is_a_number_has_its_own_id(api, workload, lines):
    workload(a_row(58), a_row(None, name="58.primary.run"))
    for name in ("job-58", "58"):
        api.on(f"POST namespaces/default/jobs/{name}.primary.run/control", Response({"outcome": "requested"}))

    assert lines("squeue", "-ho", "%i") == ["58", "bundle/58"]
    lines("scancel", "bundle/58")
    assert writes(api) == [("58.primary.run/control", {"action": "cancel"})]


CANCEL, QUEUED = {"action": "cancel"}, {"action": "cancelQueued"}


@pytest.mark.parametrize(
    ("flags", "bodies"),
    [
        ("-t PD", [QUEUED | {"tasks": [1, 2]}]),
        ("-t PD 7", [QUEUED | {"tasks": [1, 2]}]),
        ("-t R", [CANCEL | {"task": 0}]),
        ("-w n1", [CANCEL | {"task": 0}]),
        ("-w n2", []),
        ("-t PD,R", [CANCEL]),
        ("7_[0-2]", [QUEUED | {"tasks": [1, 2]}, CANCEL | {"task": 1}, CANCEL | {"task": 0}]),
    ],
)
def test_a_filter_cancels_only_the_tasks_and_the_project_that_it_selects(api, workload, lines, flags, bodies):
    """Task 1 starts after the listing."""
    task = {"index": 0, "state": "running", "attempt": 1, "node": "n1", "startedAt": NOW, "ranSeconds": 0, "exit": None}
    array = {"first": 0, "total": 3, "concurrency": 1, "issued": 1, "running": 1, "items": [task]}
    workload(a_row(7, tasks=array), a_row(20, project="other"), a_row(21, project="other", phase="pending"))
    api.on("POST namespaces/default/jobs/job-7.primary.run/control", Response({"outcome": "requested", "running": [1]}))

    lines("scancel", *flags.split())
    assert [body for _, body in writes(api)] == bodies


@pytest.mark.parametrize(
    ("array", "outcome", "bodies"),
    [
        (False, "unchanged", [QUEUED]),
        (True, "requested", [QUEUED]),
        (True, "unchanged", [QUEUED, QUEUED | {"tasks": [0, 1]}, QUEUED | {"tasks": [2]}]),
    ],
)
def test_cancelling_pending_jobs_spares_what_has_started_since_the_listing(
    api, workload, lines, monkeypatch, array, outcome, bodies
):
    monkeypatch.setattr("rmctl.cli.client.control.TASKS_PER_REQUEST", 2)
    tasks = {"first": 0, "total": 3, "concurrency": 1, "issued": 0, "running": 0, "items": []}
    workload(a_row(7, phase="pending", tasks=tasks if array else None))
    api.on("POST namespaces/default/jobs/job-7.primary.run/control", Response({"outcome": outcome, "running": []}))

    lines("scancel", "-t", "PD")
    assert [body for _, body in writes(api)] == bodies


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("scancel -A lab", "use `--user`"),
        ("scancel -Q", "a job ID or a filter"),
        ("scontrol hold 8", "rmctl stop job-8"),
        ("scontrol update JobId=7 JobName=new TimeLimit=soon", "expected MINUTES"),
        ("scontrol update JobId=7 JobName=new Partition=gpu", "submit it again"),
        ("scontrol update NodeName=n1 State=DRAIN", "rmctl cordon"),
        ("scontrol suspend 7", "scontrol requeue"),
        ("squeue -o %i -O JobID", "cannot be combined"),
        ("sacct -o AllocGRES", "AllocTRES"),
    ],
)
def test_a_refusal_says_what_to_do_and_changes_nothing(api, workload, rmctl, command, message):
    workload(a_row(7), a_row(8, finite=False))
    result = rmctl(*command.split())
    assert (result.code, result.out, message in result.err, writes(api)) == (1, "", True, [])


def test_sinfo_groups_nodes_by_what_it_shows(api, workload, lines):
    workload()
    api.on("GET pools", Response({"items": [{"metadata": {"name": name}, "spec": {}} for name in ("default", "cpu")]}))
    nodes = [
        a_node("n1", used=1, gpus=[("H100", 0.1), ("H100", 0)]),
        a_node("n2", cpus=8, gpus=[("H100", 0), ("H100", 0)], noSchedule=[{"reason": "draining"}]),
        a_node("n3", "cpu", phase="lost"),
    ]
    api.on("GET nodes", Response({"items": nodes}))

    assert lines("sinfo", "-ho", "%N %G %c") == ["n[1-2] gpu:H100:2 4+", "n3 (null) 4"]
    assert lines("sinfo", "-ehO", "CPUs: ,GresUsed:") == ["4 gpu:H100:1", "8 gpu:H100:0", "4 (null)"]
    assert (lines("sinfo", "-ho", "%C %F"), lines("sinfo", "-ho", "%D")) == (["1/3/12/16 1/0/2/3"], ["2", "1"])
    assert lines("sinfo", "-hRo", "%N %T %E") == ["n2 drained draining", "n3 down Not responding"]
    assert "AllocTRES=cpu=1,gres/gpu=1" in lines("scontrol", "-o", "show", "node", "n1")[0]


def test_what_0_3_0_printed_keeps_its_format(workload, lines):
    workload(a_row(7))
    assert lines("sacct", "--parsable", "-o", "jobid,timelimit") == ["JobID|TimeLimit", "7|1-00:00:00"]
    assert lines("sacct", "-np", "-o", "jobid") == ["7|"]
    workload(a_row(7, details=None))
    assert lines("scontrol", "show", "job", "7")[:4] == [
        "JobId=7",
        "   JobIDRaw=7",
        "   JobName=train",
        "   UserId=ana",
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [("now-1day", "2026-03-09T12:00"), ("9:30", "2026-03-10T09:30"), ("0301", "2026-03-01"), ("12/24", "2025-12-24")],
)
def test_the_start_of_a_period_is_in_the_past(text, expected):
    now = datetime.fromisoformat("2026-03-10T12:00").timestamp()
    assert start_time(text, now, is_past=True) == datetime.fromisoformat(expected).timestamp()


def test_snakemakes_probes_find_no_account_and_do_not_fail(workload, rmctl):
    workload(a_row(7))
    probes = (
        "sacct -nu ana -o Account%256 | tail -1",
        "sacctmgr -n -s list user ana format=account%256",
        "sshare -U --format Account%256 --noheader",
    )
    assert [((result := rmctl(*probe.split())).code, result.out.strip()) for probe in probes] == [(0, "")] * 3


@pytest.mark.parametrize(
    ("command", "advice"),
    [("seff 7_2", "sacct -j 7_2 "), ("sshare", "rmctl top projects"), ("sacctmgr -n add user x", "`queue`")],
)
def test_a_missing_command_fails_with_its_replacement(rmctl, command, advice):
    result = rmctl(*command.split())
    assert (result.code, result.out, advice in result.err) == (1, "", True)


def test_a_link_for_a_missing_command_neither_replaces_nor_hides_a_sites_own(tmp_path, monkeypatch):
    (site := tmp_path / "site").mkdir()
    (site / "sshare").touch(0o755)
    (tmp_path / "seff").write_text("the site's own")
    monkeypatch.setenv("PATH", str(site), prepend=":")

    assert main(["slurm-links", str(tmp_path)]) == 0
    assert [(tmp_path / name).is_symlink() for name in ("seff", "sshare", "sprio")] == [False, False, True]


@pytest.mark.parametrize("option", ["--name=", "--user=", "--name=,"])
def test_an_empty_filter_cancels_nothing(api, workload, lines, option):
    workload(a_row(7, title="", user=""))
    assert (lines("scancel", option), writes(api)) == ([], [])


def test_a_node_that_an_exclusive_job_holds_has_nothing_idle(api, lines):
    api.on("GET pools", Response({"items": [{"metadata": {"name": "default"}, "spec": {}}]}))
    nodes = [a_node(name, used=1, gpus=[("H100", 0)]) for name in ("n10", "n2", "head")]
    nodes[1]["status"]["exclusive"] = True
    api.on("GET nodes", Response({"items": nodes}))

    assert lines("sinfo", "-NhO", "NodeList: ,StateCompact: ,CPUsState: ,GresUsed:") == [
        "head mix 1/3/0/4 gpu:H100:0",
        "n2 alloc 4/0/0/4 gpu:H100:1",
        "n10 mix 1/3/0/4 gpu:H100:0",
    ]
    assert "State=ALLOCATED" in lines("scontrol", "-o", "show", "node", "n2")[0]


def test_a_running_job_shows_its_peak_memory_so_far(api, workload, lines):
    workload(a_row(7), a_row(8), a_row(9, project="user--ben", details=None))
    sample = {"project": "default", "name": "job-7.primary.run", "peakMemoryBytes": 3000 << 10}
    api.on(f"GET {paths.USAGE}", Response({"items": [sample]}))
    assert lines("sacct", "-anP", "-o", "JobID,MaxRSS") == ["7|3000K", "8|", "9|"]


def test_a_job_that_was_cancelled_for_its_dependency_says_so(workload, lines):
    workload(a_row(7, phase="dropped", verdict="DependencyFailed", startedAt=None, endedAt=NOW, nodes=[]))
    assert lines("sacct", "-nP", "-j7", "-o", "State,Reason") == ["CANCELLED|DependencyNeverSatisfied"]
