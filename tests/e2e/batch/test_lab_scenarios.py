"""Two members share two owner nodes through the Slurm commands, submitit and Snakemake.

With `RMCTL_WHOLE=1`, the scenarios run at full size.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from textwrap import dedent

import pytest

from tests.support.cli_runs import CliResult
from tests.support.lab import NODES, USERS, Lab, a_lab
from tests.support.sampling import WHOLE
from tests.support.waiting import until

pytestmark = [pytest.mark.needs("root", "systemd-analyze", "dbus-daemon", "ip"), pytest.mark.timeout(600)]
CLIENT_TIMEOUT_SECONDS = 300
"""Snakemake polls at growing intervals, and sleeps once more after a failure. A 46 s job keeps it running for 125 s."""
SERVER_LOG = "/var/log/rmctl-server.log"
UNFINISHED = ("PENDING", "RUNNING")
GATE = "until [ -e go ]; do sleep 0.1; done"
"""Holds a job until the test creates the file `go`."""


class Member:
    """A user's shell, in a directory that belongs to one test."""

    def __init__(self, lab: Lab, name: str) -> None:
        self.lab, self.name = lab, name
        self.directory = lab.ok(name, "mktemp -d -p $HOME").strip()

    def run(self, script: str) -> CliResult:
        return self.lab.run(self.name, f"cd {self.directory}; {script}", timeout=CLIENT_TIMEOUT_SECONDS)

    def ok(self, script: str) -> str:
        result = self.run(script)
        assert result.code == 0, f"{script}: {result}\n{self.lab.logs()}"
        return result.out

    def read(self, name: str) -> str:
        return self.lab.read(f"{self.directory}/{name}")

    def write(self, name: str, text: str = "") -> None:
        self.lab.write(self.name, f"{self.directory}/{name}", dedent(text).lstrip())

    def submit(self, options: str, script: str) -> str:
        """Return the job's ID."""
        return self.ok(f"sbatch --parsable {options} --wrap {shlex.quote(dedent(script))}").strip()

    def states(self, job: str) -> dict[str, str]:
        rows = self.ok(f"sacct -X -n -P -o JobID,State -j {job}").splitlines()
        return dict(row.split()[0].split("|") for row in rows)

    def finish(self, job: str) -> str:
        """Wait until a job has ended, and return its state."""
        return until(lambda: self.states(job)[job], lambda state: state not in UNFINISHED)

    def await_text(self, name: str, text: str = "\n") -> str:
        return until(lambda: self.read(name), lambda written: text in written)


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with a_lab() as started:
        queue = json.dumps({"spec": {"queue": {"backfill": True}}})
        started.ok("root", f"rmctl slurm-links /usr/local/bin && rmctl patch pool/default --patch '{queue}'")
        yield started


@pytest.fixture
def ana(lab: Lab) -> Iterator[Member]:
    yield Member(lab, "ana")
    _cancel_leftovers(lab, "ana")


@pytest.fixture
def ben(lab: Lab) -> Iterator[Member]:
    yield Member(lab, "ben")
    _cancel_leftovers(lab, "ben")


def _cancel_leftovers(lab: Lab, user: str) -> None:
    lab.ok(user, f"set -o pipefail; squeue -h -u {user} -o %i | xargs -r scancel")


def restart(lab: Lab, unit: str) -> None:
    """Restart an agent or the server, and wait until the nodes have reconnected."""
    expected = lab.read(SERVER_LOG).count('"node connected"') + (1 if unit in NODES else len(NODES))
    lab.ok("root", f"systemctl restart {unit}")
    until(lambda: lab.read(SERVER_LOG), lambda log: log.count('"node connected"') >= expected)


def test_a_job_runs_as_its_owner_in_the_directory_that_it_was_submitted_from(lab, ana):
    job = re.fullmatch(r"Submitted batch job (\d+)\n", ana.ok("sbatch --wrap 'id -un; pwd'"))[1]
    assert ana.finish(job) == "COMPLETED"
    assert ana.read(f"slurm-{job}.out") == f"ana\n{ana.directory}\n"
    assert lab.path(f"{ana.directory}/slurm-{job}.out").stat().st_uid == USERS["ana"]


@pytest.mark.parametrize("array", ["", pytest.param("--array 1-2", marks=pytest.mark.night)])
def test_a_command_whose_directory_is_gone_says_where_its_files_are(lab, ana, array):
    first = ana.ok(f"rmctl run --detach -- sh -c '{GATE}'").strip()
    submitted = ana.run(f"mkdir d1; cd d1; rmctl run --detach {array} --after {first} -- sh -c 'echo result >model'")
    assert "warning" not in submitted.err
    waited = ana.run(f"mv d1 d2; touch go; rmctl wait --timeout 60s --for=completed {submitted.out}")
    notice = re.search(r"warning: \S+ (could not enter \S+/d1, so its files are in n.:(\S+) until 2\S+)", waited.err)
    assert (waited.code, notice is not None) == (0, True), waited
    assert lab.read(f"{notice[2]}/model") == "result\n"
    assert notice[1] in ana.ok(f"rmctl why {submitted.out}")


def test_others_see_a_job_but_cannot_cancel_read_enter_or_change_it(lab, ana, ben):
    job = ana.submit("-J train -o out", f"echo started; {GATE}")
    until(lambda: ben.ok(f"squeue -h -j {job} -o '%i %j %u %T'"), f"{job} train ana RUNNING\n".__eq__)
    assert ben.run(f"scancel {job}").code == 1

    patch = json.dumps([{"op": "replace", "path": "/spec/jobs/0/command", "value": ["id"]}])
    token = lab.ok("root", "rmctl config token ops --role operator")
    ben.write("token", token)
    ben.write("ca.pem", lab.ok("root", "rmctl config authority"))
    ben.ok("rmctl config add ops --address https://head:7443 --token-file token --authority ca.pem")
    for command in (
        f"rmctl -p user--ana logs job-{job}",
        f"rmctl -p user--ana exec job-{job} -- id",
        f"rmctl --context ops -p user--ana patch bundle/job-{job} --type json --patch '{patch}'",
    ):
        result = ben.run(command)
        assert (result.code, result.out, "(Forbidden)" in result.err) == (3, "", True), result

    ana.write("go")
    assert (ana.finish(job), ana.read("out")) == ("COMPLETED", "started\n")


def test_a_job_opens_only_its_own_files_and_gpus(lab, ana, ben):
    manifest = """
        apiVersion: rmctl/v1
        kind: bundle
        metadata: {name: keeper}
        spec:
          jobs:
            - {jobName: main, node: n1, command: [sleep, "600"], files: {key: {secret: api, key: key}}}
    """
    ben.write("keeper.yaml", manifest)
    ben.ok("echo a-long-password | rmctl secret set api key && rmctl apply -f keeper.yaml --wait")
    directory, secret = ben.ok("rmctl exec keeper -- realpath . key").split()
    credential = "/var/lib/n1/rmctl-agent/credential"
    assert (lab.read(secret), bool(lab.read(credential))) == ("a-long-password", True)
    probe = """
        #!/bin/sh
        for path; do head -c 0 "$path" 2>&1 | sed 's/.*: //' | grep . || echo opened; done
    """
    ana.write("probe", probe)
    command = f"{ana.directory}/probe {credential} {secret} {directory} /dev/n1-gpu0 /dev/n1-gpu1 /dev/n2-gpu0"
    job = ana.submit("-w n1 --gres=gpu:1 -o out", f"{command}; echo gpus $CUDA_VISIBLE_DEVICES; {GATE}")
    *errors, gpus = ana.await_text("out", "gpus").splitlines()

    assert errors[:3] == ["Permission denied"] * 3
    assert sorted(errors[3:5]) == ["No such device or address", "Operation not permitted"]
    assert (errors[5:], gpus) == (["Operation not permitted"], "gpus 0")
    until(lambda: ana.states(job), {job: "RUNNING"}.__eq__)
    assert ana.ok(f"rmctl exec job-{job} -- {command}").splitlines() == errors
    ben.ok("rmctl delete bundle keeper")


@pytest.mark.night
def test_a_symlink_in_a_jobs_directory_does_not_redirect_an_upload_or_a_deletion(lab, ana):
    lab.ok("root", "mkdir /var/lib/precious && echo original > /var/lib/precious/file")
    inventory = "cd /var/lib/precious && stat -c '%n %U %a %y' . * && cat file"
    before = lab.ok("root", inventory)
    manifest = """
        apiVersion: rmctl/v1
        kind: bundle
        metadata: {name: sent}
        spec:
          jobs:
            - jobName: main
              command: [sh, -c, 'cat inner/file; exec sleep 600']
              files: {.: {from: ./sent}}
    """
    ana.write("sent.yaml", manifest)
    ana.ok("mkdir -p sent/inner && echo first > sent/inner/file && rmctl apply -f sent.yaml --wait")
    redirect = "rmctl exec sent -- sh -c 'rm -r inner && ln -s /var/lib/precious inner && pwd'"
    ana.ok(redirect)

    ana.ok("echo second | tee sent/inner/file > sent/inner/added && rmctl apply -f sent.yaml --wait")
    assert ana.ok("rmctl exec sent -- cat inner/file") == "second\n"
    assert lab.ok("root", inventory) == before

    directory = ana.ok(redirect).strip()
    ana.ok("rmctl delete bundle sent")
    until(lambda: not lab.path(directory).exists())
    assert lab.ok("root", inventory) == before


def test_steps_span_the_nodes_and_return_the_highest_exit_code_while_the_server_is_down(lab, ana):
    script = f"""
        srun true && echo started
        {GATE}
        srun sh -c 'echo $SLURM_PROCID $SLURM_LOCALID $SLURM_NODEID $(hostname)' | sort > tasks
        srun sh -c 'exit $SLURM_PROCID'
        code=$?; echo exit $code; exit $code
    """
    job = ana.submit("-N2 --ntasks-per-node=2 -o out -e err", script)
    ana.await_text("out")
    lab.ok("root", "systemctl stop rmctl-server")
    try:
        ana.write("go")
        assert ana.await_text("out", "exit") == "started\nexit 3\n"
    finally:
        restart(lab, "rmctl-server")

    tasks, hosts = zip(*(line.rsplit(" ", 1) for line in ana.read("tasks").splitlines()), strict=True)
    assert tasks == ("0 0 0", "1 1 0", "2 0 1", "3 1 1")
    assert hosts in (("n1", "n1", "n2", "n2"), ("n2", "n2", "n1", "n1"))
    assert ana.finish(job) == "FAILED"
    assert ana.ok(f"sacct -X -n -P -o ExitCode -j {job}") == "3:0\n"


@pytest.mark.night
def test_array_tasks_have_their_own_files_and_ids_and_a_cancelled_task_fails_only_afterok(ana):
    script = "echo $SLURM_ARRAY_TASK_ID $SLURM_JOB_ID; [ $SLURM_ARRAY_TASK_ID != 3 ] || sleep 600"
    array = ana.submit("--array=1-5:2%1", script)
    after_any, after_ok = (ana.submit(f"-d {kind}:{array} -o {kind}", "echo ran") for kind in ("afterany", "afterok"))
    ana.await_text(f"slurm-{array}_3.out")
    assert ana.read(f"slurm-{array}_5.out") == ""
    ana.ok(f"scancel {array}_3")

    assert (ana.finish(after_any), ana.finish(after_ok)) == ("COMPLETED", "CANCELLED")
    assert ana.states(array) == {f"{array}_1": "COMPLETED", f"{array}_3": "CANCELLED", f"{array}_5": "COMPLETED"}
    assert ana.ok("ls").split() == ["afterany", *(f"slurm-{array}_{index}.out" for index in (1, 3, 5))]
    indexes, ids = zip(*(line.split() for line in ana.ok("head -qn1 slurm-*").splitlines()), strict=True)
    assert (indexes, len({*ids, after_any, after_ok})) == (("1", "3", "5"), 5)


def test_submitit_runs_a_function_on_two_nodes_and_maps_an_array(ana):
    program = """
        from operator import add
        import submitit

        executor = submitit.AutoExecutor("logs", cluster="slurm")
        executor.update_parameters(nodes=2, tasks_per_node=2)
        job = executor.submit(add, 5, 7)
        executor.update_parameters(nodes=1, tasks_per_node=1)
        array = executor.map_array(add, [1, 2, 3], [10, 20, 30])
        print(job.results(), [task.result() for task in array])
    """
    ana.write("main.py", program)
    assert ana.ok(f"{sys.executable} main.py") == "[12, 12, 12, 12] [11, 22, 33]\n"


@pytest.mark.night
def test_submitit_checkpoints_at_the_warning_and_continues_under_the_same_id(ana):
    minutes, warning_seconds = (2, 50) if WHOLE else (1, 48)
    program = f"""
        import os, time
        import submitit

        class Training(submitit.helpers.Checkpointable):
            calls = 0

            def __call__(self):
                self.calls += 1
                if self.calls == 1:
                    time.sleep(600)
                return self.calls, os.environ["SLURM_JOB_ID"], os.environ["SLURM_RESTART_COUNT"]

        executor = submitit.AutoExecutor("logs", cluster="slurm")
        executor.update_parameters(timeout_min={minutes}, slurm_signal_delay_s={warning_seconds})
        job = executor.submit(Training())
        print(job.job_id, *job.result())
    """
    ana.write("main.py", program)
    job, *result = ana.ok(f"{sys.executable} main.py").split()
    assert (result, ana.finish(job)) == (["2", job, "1"], "COMPLETED")


@pytest.mark.night
def test_snakemake_builds_its_target_and_fails_with_a_failing_rule(lab, ana, ben):
    parts = [f"part{number}" for number in range(4 if WHOLE else 1)]
    rules = f"""
        localrules: target

        rule target:
            input: {parts}
            output: "target"
            shell: "cat {{input}} > {{output}}"

        rule part:
            output: "part{{number}}"
            shell: "echo $(id -un) on $(hostname) > {{output}}"

        rule broken:
            output: "broken"
            shell: "exit 7"
    """
    polling = "" if WHOLE else "--slurm-init-seconds-before-status-checks 5"
    command = f"PATH=$PATH:{Path(sys.executable).parent} snakemake --executor slurm -j2 {polling}"
    ana.write("Snakefile", rules)
    ben.write("Snakefile", rules)
    # Only root can write the bytecode cache. Without it, each of Snakemake's six processes would compile pandas.
    lab.ok("root", f"{command} --dry-run --snakefile {ana.directory}/Snakefile", timeout=CLIENT_TIMEOUT_SECONDS)
    with ThreadPoolExecutor(2) as pool:
        built, failed = pool.map(Member.run, (ana, ben), (command, f"{command} broken"))

    assert built.code == 0, built.err
    assert re.fullmatch(r"(ana on n[12]\n)" + f"{{{len(parts)}}}", ana.read("target"))
    assert (failed.code, "SLURM status is: 'FAILED'" in failed.err) == (1, True), failed.err
    assert "exit 7" in ben.ok("cat .snakemake/slurm_logs/rule_broken/*.log")


@pytest.mark.night
def test_an_extended_job_outlives_its_first_limit_and_an_agent_restart(lab, ana):
    script = f"echo $$ >> pids; sleep {20 if WHOLE else 11}; {GATE}; echo $$ >> pids"
    ana.ok(f"rmctl run --detach --name long --node n1 --time 10s -- sh -c '{script}'")
    pid = ana.await_text("pids")
    ana.ok("rmctl extend long 5m")
    limit = "rmctl get job long/run -o 'jsonpath={.status.timeLimitSeconds}'"
    until(lambda: ana.ok(limit), lambda seconds: float(seconds) == 310)
    restart(lab, "n1")
    ana.write("go")
    ana.ok("rmctl wait bundle/long --for=completed")
    assert ana.read("pids") == pid * 2


def test_a_job_displaces_only_the_newest_preemptible_job_which_reruns_after_it(ana, ben):
    jobs = fill_gpus(ana, "--qos=preemptible")
    job = ben.submit("--gres=gpu:1 -o out", f"echo started; {GATE}")
    ben.await_text("out")
    assert ana.states(",".join(jobs)) == dict(zip(jobs, ("RUNNING", "RUNNING", "RUNNING", "PENDING"), strict=True))

    ben.write("go")
    assert ben.finish(job) == "COMPLETED"
    ana.await_text(f"starts-{jobs[-1]}", "1\n")
    assert [ana.read(f"starts-{job}") for job in jobs] == ["0\n", "0\n", "0\n", "0\n1\n"]


@pytest.mark.night
def test_a_job_waits_behind_ordinary_jobs(ana, ben):
    jobs = fill_gpus(ana, "")
    job = ben.submit("--gres=gpu:1 -o out", f"ls {ana.directory}/go 2>&1")
    until(lambda: ben.ok(f"squeue -h -j {job} -o '%T %R'"), "PENDING (Resources)\n".__eq__)
    ana.write("go")
    assert [ana.finish(job) for job in jobs] == ["COMPLETED"] * 4
    assert [ana.read(f"starts-{job}") for job in jobs] == ["0\n"] * 4
    ben.await_text("out")


def fill_gpus(member: Member, options: str) -> list[str]:
    """Start one job per GPU, one after the other. Each records its starts in the file starts-ID."""
    jobs = []
    for _ in range(2 * len(NODES)):
        script = f"echo ${{SLURM_RESTART_COUNT:-0}} >> starts-$SLURM_JOB_ID; {GATE}"
        jobs.append(member.submit(f"--gres=gpu:1 {options}", script))
        member.await_text(f"starts-{jobs[-1]}")
    return jobs


@pytest.mark.night
def test_an_unsupported_directive_is_rejected_with_its_line_and_a_harmless_one_only_warns(ana):
    ana.write("job.sh", "#!/bin/sh\n#SBATCH --time=5\n#SBATCH --bb=1\necho ran\n")
    inventory = "rmctl get bundles -o name && rmctl secret list | awk '{ print $1 }'"
    stored = ana.ok(inventory)
    result = ana.run("sbatch job.sh")
    assert (result.code, result.out, "job.sh:3" in result.err, "--bb" in result.err) == (1, "", True, True), result
    assert ana.ok(inventory) == stored

    ana.write("job.sh", "#!/bin/sh\n#SBATCH --output=out\n#SBATCH --licenses=matlab\necho ran\n")
    result = ana.run("sbatch --parsable job.sh")
    assert (result.code, "job.sh:3" in result.err, "--licenses" in result.err) == (0, True, True), result
    assert (ana.finish(result.out.strip()), ana.read("out")) == ("COMPLETED", "ran\n")


@pytest.mark.night
def test_a_two_node_job_runs_once_through_agent_restarts_and_a_drain_that_waits_for_it(lab, ana):
    step = "srun sh -c 'hostname' | sort"
    job = ana.submit("-N2 -o out --open-mode=append", f"{step}; {GATE}; {step}")
    ana.await_text("out", "n2\n")
    for node in NODES:
        restart(lab, node)
    lab.ok("root", "rmctl drain n1 --no-wait")
    try:
        until(lambda: lab.ok("root", "rmctl describe drain n1"), lambda text: f"job-{job}/" in text)
        later = ana.submit("-o later", "hostname")
        assert (ana.finish(later), ana.read("later"), ana.states(job)) == ("COMPLETED", "n2\n", {job: "RUNNING"})
        ana.write("go")
        assert (ana.finish(job), ana.read("out")) == ("COMPLETED", "n1\nn2\n" * 2)
        lab.ok("root", "rmctl drain n1")
    finally:
        lab.ok("root", "rmctl uncordon n1")
