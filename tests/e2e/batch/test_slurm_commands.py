"""Slurm's commands against a server without members, and two ordinary agents."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fleet import a_fleet
from tests.support.waiting import until

GATE = "until [ -e go ]; do sleep 0.05; done"

NEVER = 'the job can never run in partition "default"'
EVEN_EMPTY = "it would not fit even if the pool were empty"


@pytest.fixture(scope="module")
def cluster():
    with a_fleet() as fleet:
        links = fleet.directory / "bin"
        fleet.environment["PATH"] = f"{links}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        assert fleet.rmctl("slurm-links", str(links)).code == 0
        fleet.server()
        for node in ("n1", "n2"):
            gpus = [{"id": f"GPU-0000000{node[1]}-0000-0000-0000-00000000000{n}", "class": "gpu"} for n in (0, 1)]
            (devices := fleet.directory / f"{node}.json").write_text(json.dumps(gpus))
            fleet.agent(node, "--capacity", "4", "--devices", str(devices))
        until(lambda: fleet.rmctl("sinfo", "-h", "-o", "%t %N").out, lambda text: text == "idle n[1-2]\n")
        yield fleet


@pytest.fixture
def fleet(cluster, tmp_path):
    cluster.cwd, environment = tmp_path, dict(cluster.environment)
    yield cluster
    cluster.cwd, cluster.environment = None, environment


def ok(fleet, *args, stdin=""):
    result = fleet.rmctl(*args, stdin=stdin)
    assert result.code == 0, result.err
    return result.out


def submit(fleet, flags, script, *arguments):
    return ok(
        fleet, "sbatch", "--parsable", *flags.split(), "/dev/stdin", *arguments, stdin=f"#!/bin/bash\n{script}\n"
    ).strip()


def finish(fleet, job):
    fleet.rmctl("wait", f"bundle/job-{job}", "--for=completed")
    states = lambda: ok(fleet, "sacct", "-nP", "-j", job, "-o", "JobID,State,ExitCode")
    return until(states, lambda text: "ING" not in text).replace(f"{job}_", "_").removeprefix(f"{job}|").split()


def read(fleet, name):
    return (fleet.cwd / name).read_text() if (fleet.cwd / name).exists() else ""


def test_a_script_gets_its_arguments_environment_and_directory_as_text(fleet):
    fleet.environment |= {"TOKEN": "s3cret\n${node.address}", "BASH_FUNC_module%%": "() { echo loaded $1; }"}
    script = """#SBATCH -J 'a b' --out %x-%j.log  # --time=x
        printf '[%s]' "$@" "$TOKEN" '${env.X} $${' "$PWD" "${SLURM_NTASKS-unset}" "${SLURM_RUN_SECRET-unset}"
        module load >&2; srun bash -c 'module step; exit 3' 2>/dev/null"""
    job = submit(fleet, "-c2", script, "-o", "${HOME}")

    assert finish(fleet, job) == ["FAILED|3:0"]
    expected = f"[-o][${{HOME}}][s3cret\n${{node.address}}][${{env.X}} $${{][{fleet.cwd}][unset][unset]loaded load\n"
    expected += "loaded step\n"
    assert read(fleet, f"a b-{job}.log") == expected
    assert "s3cret" not in ok(fleet, "get", f"bundle/job-{job}", "-o", "json")


def test_steps_span_the_nodes_share_stdin_and_split_the_gpus(fleet):
    script = """
        echo $SLURM_JOB_NUM_NODES $SLURM_TASKS_PER_NODE ${MASTER_PORT-unset} ${PET_NNODES-unset}
        echo input | srun bash -c 'echo $SLURM_PROCID $SLURM_LOCALID $SLURM_NODEID $(cat) ${CUDA_VISIBLE_DEVICES: -1}' |
            sort
        head -c 1000000 /dev/zero | srun -n2 wc -c
        srun -n1 missing-program 2>/dev/null; echo $?
        srun -o 'task-%t' bash -c 'printf $SLURM_STEP_ID; sleep 1000 & exit $SLURM_PROCID' 2>/dev/null"""
    job = submit(fleet, "-N2 --ntasks-per-node=2 --gpus-per-task=1 -o out", script)

    assert finish(fleet, job) == ["FAILED|3:0"]
    tasks = ["0 0 0 input 0", "1 1 0 input 1", "2 0 1 input 0", "3 1 1 input 1"]
    assert read(fleet, "out").splitlines() == ["2 2(x2) unset unset", *tasks, "1000000", "1000000", "2"]
    assert [read(fleet, f"task-{task}") for task in range(4)] == ["3"] * 4


def test_an_array_task_is_cancelled_by_its_slurm_id_and_fails_afterok(fleet):
    array = submit(fleet, "--array=1-5:2%1", f"echo $SLURM_ARRAY_TASK_ID $SLURM_JOB_ID; {GATE}")
    after_any, after_ok = (submit(fleet, f"-d {kind}:{array}", "true") for kind in ("afterany", "afterok"))
    queue = f"{array}_[3,5%1] PD (JobArrayTaskLimit)\n{array}_1 R n"
    until(lambda: ok(fleet, "squeue", "-h", "-j", array, "-o", "%i %t %R"), lambda text: text.startswith(queue))

    until(lambda: ok(fleet, "squeue", "--me", "-h", "-j", f"{array}_1", "-o", "%M %l"), "0:00 UNLIMITED\n".__ne__)
    ok(fleet, "scancel", f"{array}_3")
    assert ok(fleet, "squeue", "-h", "-t", "PD", "-o", "%i").split() == [f"{array}_[5%1]", after_any, after_ok]
    (fleet.cwd / "go").touch()

    assert finish(fleet, array) == ["_1|COMPLETED|0:0", "_5|COMPLETED|0:0", "_[3%1]|CANCELLED|0:0"]
    assert [finish(fleet, job) for job in (after_any, after_ok)] == [["COMPLETED|0:0"], ["CANCELLED|0:0"]]
    outputs = [read(fleet, f"slurm-{array}_{task}.out") for task in (1, 3, 5)]
    assert outputs == [f"1 {int(array) + 1}\n", "", f"5 {int(array) + 3}\n"]
    assert ok(fleet, "sacct", "-nP", "-j", str(int(array) + 3), "-o", "JobID") == f"{array}_5\n"


def test_a_failed_job_can_be_requeued_but_its_cancelled_dependent_stays_cancelled(fleet):
    job = submit(fleet, "-t1", "test -e fixed")
    dependent = submit(fleet, f"-d afterok:{job}", "true")
    assert [finish(fleet, job), finish(fleet, dependent)] == [["FAILED|1:0"], ["CANCELLED|0:0"]]
    assert "Restarts=0" in ok(fleet, "scontrol", "show", "job", job)
    refusal = fleet.rmctl("scontrol", "update", f"JobId={job}", "TimeLimit=5")
    assert (refusal.code, f"`rmctl edit bundle/job-{job}`" in refusal.err) == (1, True)

    (fleet.cwd / "fixed").touch()
    ok(fleet, "scontrol", "requeue", job)
    until(lambda: ok(fleet, "sacct", "-nP", "-j", job, "-o", "State"), "COMPLETED\n".__eq__)
    assert finish(fleet, dependent) == ["CANCELLED|0:0"]


def test_the_advised_replacement_for_afternotok_runs_if_any_task_has_failed(fleet):
    guard = fleet.rmctl("sbatch", "-d", "afternotok:1", "--wrap", "true").err.split("`")[1]
    for code, expected in ((0, ""), (1, "handled\n")):
        array = submit(fleet, "--array=0-1", f"exit $((SLURM_ARRAY_TASK_ID * {code}))")
        handler = submit(fleet, f"-d afterany:{array} -o out", f"{guard.replace(' ID ', f' {array} ')}; echo handled")
        assert (finish(fleet, handler), read(fleet, "out")) == (["COMPLETED|0:0"], expected)


def test_each_task_of_a_slot_has_its_own_peak_memory(fleet):
    array = submit(fleet, "--array=1-2%1", "dd if=/dev/zero of=/dev/null count=1 bs=$((200 / SLURM_ARRAY_TASK_ID))M")
    finish(fleet, array)

    peaks = ok(fleet, "sacct", "-nP", "-j", array, "--units=K", "-o", "MaxRSS").split()
    assert [int(peak.removesuffix("K")) // (100 * 1024) for peak in peaks] == [2, 1]


def test_signals_reach_the_steps_or_the_script_and_a_stop_reaches_each_task_once(fleet):
    (fleet.cwd / "task").write_text(
        f"trap 'echo step' USR1; trap 'echo term' TERM; echo up; {{ {GATE}; }} 2>/dev/null; echo saved"
    )
    job = submit(fleet, "-N2 -t5 -o out", "trap 'echo script' USR1; srun -o steps bash task & until wait; do :; done")
    until(lambda: read(fleet, "steps"), lambda text: text == "up\n" * 2)

    ok(fleet, "scancel", job, "--signal", "SIGUSR1")
    until(lambda: read(fleet, "steps"), lambda text: text.count("step") == 2)
    ok(fleet, "scancel", "-b", "-sUSR1", job)
    until(lambda: read(fleet, "out"), lambda text: text == "script\n")
    ok(fleet, "scontrol", "update", f"JobId={job}", "TimeLimit=+1:00:00")
    assert " TimeLimit=01:05:00" in until(
        lambda: ok(fleet, "scontrol", "show", "job", job), lambda text: "01:05" in text
    )
    ok(fleet, "scancel", job)
    until(lambda: read(fleet, "steps"), lambda text: text.count("term") == 2)
    (fleet.cwd / "go").touch()

    assert finish(fleet, job) == ["CANCELLED|0:0"]
    assert sorted(read(fleet, "steps").split()) == sorted(["up", "step", "term", "saved"] * 2)


def test_a_job_requeues_itself_under_the_same_id(fleet):
    script = """echo $SLURM_JOB_ID ${SLURM_RESTART_COUNT-first}
        [ "$SLURM_RESTART_COUNT" ] || { scontrol requeue $SLURM_JOB_ID; sleep 1000; }"""
    job = submit(fleet, "--open-mode=append -o out -e err", script)

    until(lambda: read(fleet, "out"), lambda text: text == f"{job} first\n{job} 1\n")
    assert finish(fleet, job) == ["COMPLETED|0:0"]


def test_scancel_ends_the_finite_jobs_that_squeue_lists_and_names_the_command_for_a_service(fleet):
    entry = {"jobName": "web", "command": ["sleep", "1000"], "count": 2, "requirements": {"requiredCapacity": 0.1}}
    site = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "site"}, "spec": {"jobs": [entry]}}
    ok(fleet, "apply", "-f", "-", stdin=json.dumps(site))
    for name in ("first", "second"):
        ok(fleet, "run", "--detach", "--name", name, "--gpus", "9", "--", "true")
    queue = lambda: sorted(ok(fleet, "squeue", "-h", "-o", "%i:%t").split())
    until(queue, ["first:PD", "second:PD", "site:R", "site:R"].__eq__)

    ok(fleet, "scancel", "first")
    until(queue, ["second:PD", "site:R", "site:R"].__eq__)
    by_id = fleet.rmctl("scancel", "site")
    by_user = fleet.rmctl("scancel", "-u", ok(fleet, "squeue", "-h", "-j", "second", "-o", "%u").strip())
    until(queue, ["site:R", "site:R"].__eq__)

    assert [(result.code, "rmctl stop site --now" in result.err) for result in (by_id, by_user)] == [
        (1, True),
        (0, True),
    ]
    assert fleet.rmctl("scancel", "third").code == 1
    ok(fleet, "delete", "bundle/site")


def test_a_job_for_a_cordoned_node_is_accepted_with_a_warning(fleet):
    ok(fleet, "cordon", "n2")
    until(lambda: ok(fleet, "sinfo", "-h", "-o", "%t %N"), lambda text: "drain n2" in text)
    result = fleet.rmctl("sbatch", "--parsable", "-J", "pinned", "-w", "n2", "--wrap", "true")

    assert "n2 is not accepting jobs" in result.err
    until(lambda: ok(fleet, "squeue", "-h", "-n", "pinned", "-o", "%R"), "(ReqNodeNotAvail)\n".__eq__)
    ok(fleet, "scancel", "-n", "pinned")
    assert finish(fleet, result.out.strip()) == ["CANCELLED|0:0"]
    assert ok(fleet, "sacct", "-anP", "--name", "pinned", "-o", "Start,End").startswith("Unknown|2")
    ok(fleet, "uncordon", "n2")


@pytest.mark.night
def test_a_waiting_srun_cancels_its_job_however_often_it_is_signalled(fleet):
    options = {"env": fleet.environment, "cwd": fleet.cwd, "stderr": subprocess.PIPE, "text": True}
    ok(fleet, "cordon", "n2")
    with subprocess.Popen(["srun", "-w", "n2", "true"], **options) as client:
        job = next(line for line in client.stderr if "queued" in line).split()[2]
        until(lambda: client.terminate() or client.poll(), lambda code: code is not None)
    ok(fleet, "uncordon", "n2")

    assert finish(fleet, job) == ["CANCELLED|0:0"]


def test_a_held_job_avoids_an_excluded_node_and_wait_returns_its_exit_code(fleet):
    first = submit(fleet, "--hold -J chain -d singleton -x n1,gone -o first", "echo $SLURMD_NODENAME")
    preview = fleet.rmctl("sbatch", "--test-only", "-J", "chain", "-d", "singleton", "--wrap", "srun --nonsense a")
    assert "wrap:2: --nonsense is not supported" in preview.err
    assert f"would wait in partition default: it waits for job-{first}/run" in preview.err
    until(lambda: ok(fleet, "squeue", "-h", "-n", "chain", "-o", "%i %R"), f"{first} (JobHeldUser)\n".__eq__)

    later = fleet.rmctl("sbatch", "--test-only", "-b", "2099-01-20T12:34", "-x", "n1", "--wrap", "true")
    assert "to start at 2099-01-20T12:34:00 using 1 processors on nodes n2 in partition default" in later.err

    ok(fleet, "start", f"job-{first}/run")
    second = fleet.rmctl("sbatch", "-WQ", "-Aa", "-Jchain", "-dsingleton", "-osecond", "--wrap", "cat first; exit 3")
    assert (second.code, second.out, second.err, read(fleet, "second")) == (3, "", "", "n2\n")


def test_a_job_whose_output_or_directory_is_unavailable_fails_with_the_cause(fleet):
    result = fleet.rmctl("sbatch", "--parsable", "-J", "", "-o", "logs/out", "--wrap", "touch ran")
    job, array = result.out.strip(), submit(fleet, "-D gone --array=1-2", "true")
    step = fleet.rmctl("srun", "-N2", "-D", "gone", "true")

    assert f"the directory {fleet.cwd}/logs does not exist" in result.err
    assert (step.code, f"cannot enter {fleet.cwd}/gone/: No such file or directory on n" in step.err) == (1, True)
    assert [finish(fleet, each) for each in (job, array)] == [["FAILED|1:0"], ["_[1-2]|FAILED|1:0"]]
    assert list(fleet.cwd.iterdir()) == []
    assert ok(fleet, "squeue", "-h", "-t", "all", "-j", job, "-o", "%R") == "(NoPath)\n"
    assert "--previous" not in ok(fleet, "why", f"job-{job}/run")
    assert f"cannot write {fleet.cwd}/logs/out: No such file" in fleet.rmctl("why", f"bundle/job-{job}").out


def test_concurrent_steps_get_their_own_gpus_and_another_enters_from_outside(fleet):
    task = f"echo $SLURMD_NODENAME ${{CUDA_VISIBLE_DEVICES: -1}}; {GATE}"
    job = submit(
        fleet,
        "-N2 -n4 --gpus-per-task=1 -o out -e err",
        f"for _ in {{1..5}}; do srun -n1 bash -c '{task}' & done; wait",
    )
    steps = ", ".join(f"{job}.{step}" for step in range(4))
    cause = f"the GPUs, CPUs or memory that this step needs are held by steps {steps}"
    until(lambda: read(fleet, "err"), lambda text: f"srun: waiting, because {cause}; add --overlap to share" in text)
    until(lambda: sorted(read(fleet, "out").splitlines()), ["n1 0", "n1 1", "n2 0", "n2 1"].__eq__)

    fleet.environment["MINE"] = "mine"
    report = "echo $SLURM_JOB_ID $MINE $(cat); exit 3"
    entered = fleet.rmctl("srun", f"--jobid={job}", "--overlap", "-n2", "-l", "sh", "-c", report, stdin="input")
    assert (entered.code, sorted(entered.out.splitlines())) == (3, [f"{task}: {job} mine input" for task in (0, 1)])
    (fleet.cwd / "go").touch()
    assert (finish(fleet, job), len(read(fleet, "out").splitlines())) == (["COMPLETED|0:0"], 5)


def test_the_shell_of_salloc_has_a_terminal_and_runs_steps_until_its_client_is_gone(fleet):
    master, terminal = os.openpty()
    options = {"env": fleet.environment | {"SHELL": "/bin/sh"}, "cwd": fleet.cwd, "start_new_session": True}
    with subprocess.Popen(["salloc", "-N2"], stdin=terminal, stdout=terminal, stderr=terminal, **options) as client:
        try:
            os.write(master, b"tty -s && srun sh -c 'echo $SLURM_STEP_ID $SLURM_JOB_ID' >out </dev/null\n")
            step, job, *other = until(lambda: read(fleet, "out").split(), lambda words: len(words) == 4)
        finally:
            client.kill()
    os.close(master)
    os.close(terminal)

    assert (step, other) == ("0", ["0", job])
    assert finish(fleet, job) == ["FAILED|0:1"]


@pytest.mark.parametrize(
    ("directive", "message"),
    [
        ("--bb=1", "--bb=1: not supported; copy the data in the script"),
        ("-p gpu", '--partition=gpu: there is no partition "gpu"; the partitions are: default'),
        ("--gres=gpu:3", f"--gres=gpu:3: {NEVER}: no node fits: 2 nodes have 2 gpu free, 3 needed; {EVEN_EMPTY}"),
        ("-G1 -c8", f"--cpus-per-task=8: {NEVER}: no node fits: 2 nodes have 4 vCPU free, 8 needed; {EVEN_EMPTY}"),
        ("-N1 -n6", f"--ntasks=6: {NEVER}: no node fits: 2 nodes have 4 vCPU free, 6 needed; {EVEN_EMPTY}"),
        ("-N3", f"--nodes=3: {NEVER}: it needs 3 separate nodes, but the pool has only 2 nodes"),
        ("-d afterok:999", "--dependency=afterok:999: project default has no job or array 999"),
        ("-N2 -a 1-2", "--array=1-2: the tasks of an array cannot span several nodes"),
    ],
)
def test_a_refusal_names_its_line_and_stores_nothing(fleet, directive, message):
    (fleet.cwd / "job.sh").write_text(f"#!/bin/sh\n#SBATCH -J refused\n#SBATCH {directive}\ntrue\n")
    result = fleet.rmctl("sbatch", "job.sh")

    assert (result.code, result.out, result.err.splitlines()[0]) == (1, "", f"sbatch: error: job.sh:3: {message}")
    assert "refused" not in ok(fleet, "get", "bundles", "-o", "json")


def test_tasks_that_fit_no_single_node_are_spread(fleet):
    job = submit(fleet, "-n3 --gpus-per-task=1 --time=-1 -o out", "echo $SLURM_JOB_NUM_NODES $SLURM_TASKS_PER_NODE")
    assert finish(fleet, job) == ["COMPLETED|0:0"]
    assert read(fleet, "out") == "2 2,1\n"


def test_srun_outside_a_job_runs_one_command_and_run_warns_of_directives(fleet):
    fleet.environment["MINE"] = "mine"
    assert fleet.rmctl("srun", "-c2", "sh", "-c", "cat; srun printenv MINE; exit 4", stdin="input")[:2] == (
        4,
        "inputmine\n",
    )

    (fleet.cwd / "job.sh").write_text("#!/bin/sh\n#SBATCH --array=0-3\n")
    result = fleet.rmctl("run", "--send", ".", "--", "sh", "job.sh")
    assert (result.code, "the #SBATCH lines of job.sh are ignored" in result.err) == (0, True)


def test_the_commands_and_the_launcher_import_little(fleet):
    def modules(*args):
        code = "import sys; from rmctl.cli.main import main; main(sys.argv[1:]); print(*sys.modules)"
        options = {"env": fleet.environment, "cwd": fleet.cwd, "capture_output": True, "text": True, "check": True}
        names = subprocess.run([sys.executable, "-c", code, *args], **options).stdout.splitlines()[-1].split()  # noqa: PLW1510
        return {name.partition(".")[0] for name in names}

    allowed = modules("get", "jobs") | {"importlib", "pwd", "zlib"}
    assert modules("sbatch", "--wrap", "true") | modules("squeue") <= allowed
    assert not modules("slurm-run") & {"typing", "http", "subprocess", "pathlib"}


def test_a_paused_partition_lists_new_jobs_and_says_what_scancel_cannot_do_yet(fleet):
    running = submit(fleet, "-J paused -o out", f"echo up; {GATE}")
    until(lambda: read(fleet, "out"), "up\n".__eq__)
    ok(fleet, "pause", "pool/default")
    try:
        new, array = submit(fleet, "-J paused", "touch ran"), submit(fleet, "--array=1-3", "true")
        queue = ok(fleet, "squeue", "-h", "-j", f"{new},{array}", "-S", "i", "-o", "%i %t %r")
        assert queue.splitlines() == [f"{new} PD Paused", f"{array}_[1-3] PD Paused"]
        assert sorted(ok(fleet, "squeue", "-h", "-n", "paused", "-o", "%i %t").splitlines()) == sorted(
            [f"{running} R", f"{new} PD"]
        )
        assert ok(fleet, "sacct", "-nP", "-j", new, "-o", "State") == "PENDING\n"
        assert "JobState=PENDING" in ok(fleet, "scontrol", "show", "job", new)

        by_name, by_id = fleet.rmctl("scancel", "-n", "paused"), fleet.rmctl("scancel", new)
        assert (by_name.code, by_id.code) == (0, 1)
        assert f"job-{running}/primary/run is paused along with pool/default" in by_name.err
        assert f"rmctl delete bundle/job-{new}" in by_name.err
        ok(fleet, *by_id.err.split("`")[1].split()[1:])
    finally:
        ok(fleet, "resume", "pool/default")

    assert finish(fleet, running) == ["CANCELLED|0:0"]
    assert finish(fleet, array) == [f"_{task}|COMPLETED|0:0" for task in (1, 2, 3)]
    assert not (fleet.cwd / "ran").exists()
