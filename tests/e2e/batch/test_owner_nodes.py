"""An owner node runs each job under its owner's account, in a scope of its own."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.lab import Lab, lab  # noqa: F401
from tests.support.waiting import until

# ruff: noqa: F811
pytestmark = pytest.mark.needs("root", "systemd-analyze")
DATA, WORK = "/var/lib/n1/rmctl-agent", "/var/lib/n1/rmctl-work"
SCOPES = "/sys/fs/cgroup/system.slice"
GPUS = "for gpu in /dev/n1-gpu?; do cat $gpu 2>&1; done | sed 's/.*: //' | sort"
ONE_GPU = ["No such device or address", "Operation not permitted"]


def manifest(name: str, script: str, gpus: int = 0, **fields: object) -> str:
    requirements = {"requiredCapacity": 0.1, "onRuntimeFailure": "drop"}
    requirements |= {"requiredGpuCapacity": gpus} if gpus else {}
    job = {"jobName": "main", "node": "n1", "command": ["sh", "-c", script], "requirements": requirements, **fields}
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": {"jobs": [job]}})


def directory_of(name: str) -> str:
    return f"{WORK}/2001/user--ana.{name}.primary.main"


def scopes(lab: Lab) -> list[str]:
    return [path.name for path in lab.path(SCOPES).glob("rmctl-job-*")]


@contextmanager
def applied(lab: Lab, name: str, script: str, **fields: object) -> Iterator[str]:
    """Yield the directory of ana's job. Deleting the job must leave nothing behind."""
    lab.ok("ana", "rmctl apply -f -", manifest(name, script, **fields))
    yield directory_of(name)
    lab.ok("ana", f"rmctl delete bundle/{name} --yes")
    places = (f"{WORK}/2001", f"{DATA}/jobs")
    until(
        lambda: [*scopes(lab), *(path for place in places for path in lab.path(place).iterdir())], lambda left: not left
    )
    assert list(lab.path("/run").glob("rmctl-0-*")) == []


def output(lab: Lab, path: str) -> list[str]:
    return until(lambda: (lab.read(path), lab.logs()), lambda read: read[0].endswith("end\n"))[0].splitlines()[:-1]


def root_environments(lab: Lab) -> bytes:
    return lab.ok("root", "for pid in $(pgrep -U root); do cat /proc/$pid/environ 2>/dev/null; done; true").encode()


def test_a_job_its_probe_and_exec_run_as_the_owner_with_one_gpu_across_an_agent_restart(lab: Lab) -> None:
    report = f"(id -Gn; echo $HOME $PWD $MINE $CUDA_VISIBLE_DEVICES; {GPUS}; cat $RM_JOB_DIR/key; echo)"
    expected = ["ana lab", "/home/ana /home/ana only-hers 0", *ONE_GPU, "her secret"]
    lab.ok("ana", "rmctl secret set api key", "her secret")
    with applied(
        lab,
        "one",
        f"({report}; echo end) >job; exec sleep 1000",
        gpus=1,
        submitDir="/home/ana",
        env={"MINE": "only-hers"},
        files={"key": {"secret": "api", "key": "key"}},
        readiness={"exec": ["sh", "-c", f"[ -e probe ] || ({report}; echo end) >probe"]},
    ) as directory:
        assert output(lab, "/home/ana/job") == output(lab, "/home/ana/probe") == expected
        secret = lab.path(f"{directory}/key").readlink()
        assert lab.ok("root", f"stat -c '%U %a' {directory} {secret}").splitlines() == ["ana 700", "ana 400"]
        assert lab.run("ben", f"cat {secret} {directory}/key {DATA}/credential").err.count("Permission denied") == 3
        before = scopes(lab)

        lab.ok("ben", r"RM_INSTANCE=$'\xff' sleep 1000 >/dev/null 2>&1 &")  # not an instance, and not UTF-8
        lab.ok("root", "systemctl restart n1")
        until(lab.logs, lambda logs: logs.count("rmctl agent ready") == 3)

        assert lab.ok("ana", "rmctl exec -i one/main -- sh", report).splitlines() == expected
        assert (
            lab.ok("ana", "rmctl exec one/main -- sh -c 'env -i setsid sleep 1000 & echo left >/dev/stdout'")
            == "left\n"
        )
        assert (scopes(lab), b"only-hers" in root_environments(lab)) == (before, False)


def test_root_follows_no_link_and_reads_no_file_for_the_owner(lab: Lab) -> None:
    lab.ok("root", "mkdir -m 755 /run/roots && echo kept >/run/roots/data")
    lab.ok("ana", "mkdir -p app/sub && echo 1 >app/sub/data")
    fields = {"files": {".": {"from": "./app"}}}
    script = "stat -c '%U %a' . sub/data >seen; rm -r sub; ln -s /run/roots sub; echo end >>seen; exec sleep 1000"
    with applied(lab, "sent", script, **fields) as directory:
        assert output(lab, f"{directory}/seen") == ["ana 700", "ana 644"]
        lab.ok("root", f"install -m 600 /etc/hostname {directory}/roots")
        assert "permission denied" in lab.run("ana", "rmctl cp sent:roots .").err
        lab.ok("ana", f"rmctl cp app/sub/data sent:copy && test -O {directory}/copy")
        lab.run("ana", "echo 2 >app/sub/data && rmctl apply -f -", manifest("sent", script, **fields))
        until(lambda: lab.ok("ana", "rmctl describe job/sent/primary/main"), lambda text: "is not a directory" in text)
    assert lab.ok("root", "grep -r . /run/roots") == "/run/roots/data:kept\n"


def test_tasks_run_as_the_owner_and_fall_back_to_the_jobs_directory(lab: Lab) -> None:
    script = f"(id -un; cat note; {GPUS}; echo end) >$RM_TASK_DIR/out"
    with applied(lab, "many", script, gpus=1, tasks=2, count=1, submitDir="/home/ben", files={"note": "hi\n"}) as path:
        assert [output(lab, f"{path}/.tasks/{task}/out") for task in range(2)] == [["ana", "hi", *ONE_GPU]] * 2
        assert "[rmctl: cannot enter /home/ben: Permission denied;" in lab.ok("ana", "rmctl logs many --task 1")


def test_a_terminal_session_belongs_to_the_owner(lab: Lab) -> None:
    lab.write("ana", "session", "rmctl run --node n2 -t -- sh -c 'stat -c %U $(tty); id -un; echo $RM_NODE'")
    assert lab.ok("ana", "script -qec ./session /dev/null").split()[-3:] == ["ana", "ana", "n2"]
    until(lambda: scopes(lab), lambda left: not left)


def test_the_scope_of_a_killed_shim_ends_with_all_of_its_processes(lab: Lab) -> None:
    with applied(lab, "lost", "env -i setsid sleep 1000 & echo $PPID >shim; echo end >>shim; wait") as directory:
        lab.ok("root", f"kill -9 {output(lab, f'{directory}/shim')[0]}")
        until(lambda: scopes(lab), lambda left: not left)


@pytest.mark.night
@pytest.mark.parametrize(
    ("user", "flags", "problem"),
    [
        ("ana", "lab --data /tmp/a", "--run-as-owner needs root"),
        ("root", "absent --data /var/lib/a", 'this machine has no group "absent"'),
        ("root", "lab --data /home/ana/a", "users other than root can change /home/ana"),
        ("root", "lab --data /var/lib/n1/rmctl-agent/a", "owners cannot enter /var/lib/n1/rmctl-agent"),
    ],
)
def test_an_unfit_machine_is_refused(lab: Lab, user: str, flags: str, problem: str) -> None:
    result = lab.run(user, f"rmctl agent --node n3 --run-as-owner {flags}")
    assert (result.code, problem in result.err) == (2, True), result
