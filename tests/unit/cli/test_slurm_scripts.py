"""How `sbatch` and `srun` read scripts and options."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rmctl.cli.errors import CliError
from rmctl.cli.main import main
from rmctl.cli.slurm import values
from rmctl.cli.slurm.allocation import expand_pattern, format_hosts
from rmctl.cli.slurm.directives import decode_script, read_directives, read_variables
from rmctl.cli.slurm.exports import select_variables
from rmctl.cli.slurm.request import merge, read_request
from rmctl.cli.slurm.table.sbatch import SBATCH
from tests.support.fake_api import Response, status


def directives(text):
    script = decode_script(text.encode("latin-1"), "job.sh")
    return {name: option.text for name, option in merge(read_directives(script, "job.sh")).items()}


def flags(text, syntax=SBATCH):
    return merge(syntax.parse(text.split())[0])


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("#SBATCH\t--job-name\ttabs\t", {"job-name": "tabs"}),
        ("#SBATCH --job-name=a#b --time=x", {"job-name": "a"}),
        ('#SBATCH --job "a # b" -t5 # it\'s', {"job-name": "a # b", "time": "5"}),
        ("#SBATCH--out=a\\ b --comment ''", {"output": "a b", "comment": ""}),
        ("#SBATCH -Jfirst\n\n  # note\n#SBATCH\n#SBATCH -J ${USER}", {"job-name": "${USER}"}),
        ("#SBATCH --ntasks-per-node 2 --no-requeue --requeue", {"ntasks-per-node": "2", "requeue": ""}),
        ("# SBATCH -J a\n##SBATCH -J b", {}),
    ],
)
def test_directives_are_read_as_slurm_reads_them(lines, expected, capsys):
    assert (directives(f"#!/bin/sh\n{lines}\ntrue\n"), capsys.readouterr().err) == (expected, "")


@pytest.mark.parametrize("lines", ["\n #SBATCH -J a", "\n#sbatch -J a", "true\n#SBATCH -J a", "\n#PBS -N a"])
def test_a_line_that_only_looks_like_a_directive_draws_a_warning(lines, capsys):
    assert directives(f"#!/bin/sh\n{lines}\n") == {}
    assert capsys.readouterr().err.startswith("sbatch: warning: job.sh:3: #")


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("\n", "job.sh: the script is empty"),
        ("true\n", "job.sh:1: the first line must be #!"),
        ("\xef\xbb\xbf#!/bin/sh\n", "job.sh:1: .* byte order mark"),
        ("#!/bin/sh\ntrue\r\n", "job.sh:2: .*CRLF"),
        ("#!/bin/sh\n\n# caf\xe9\n", "job.sh:3: .* not UTF-8"),
        ("#!/bin/sh\n\0", "job.sh:2: .* null"),
        ("#!/bin/sh\n" + "#" * 70_000, "exceeds 60 KiB"),
        ("#!/bin/sh\n#SBATCH -J = a", 'job.sh:2: "a" is not an option'),
        ("#!/bin/sh\n#SBATCH \xe2\x80\x93time=1", r"job.sh:2: .*U\+2013"),
        ("#!/bin/sh\n#SBATCH -J 'a", "job.sh:2: the quote ' is not closed"),
        ("#!/bin/sh\n#SBATCH --time", "job.sh:2: --time requires a value"),
        ("#!/bin/sh\n#SBATCH --gpu=1", "job.sh:2: --gpu is ambiguous"),
        ("#!/bin/sh\n#SBATCH --requeue=0", "job.sh:2: --requeue takes no value"),
        ("#!/bin/sh\n#SBATCH --help", "job.sh:2: --help is not supported"),
        ("#!/bin/sh\n#SBATCH hetjob", "job.sh:2: .hetjob. is not an option"),
        ("#!/bin/sh\n#SBATCH --mem=1\n#SBATCH --mem-per-cpu=1", "job.sh:3: .* cannot be combined with --mem"),
    ],
    ids=lambda text: text[:30],
)
def test_an_unusable_script_is_refused_with_its_line(script, message):
    with pytest.raises(CliError, match=message):
        directives(script)


def test_a_flag_overrides_a_variable_which_overrides_the_script(capsys):
    script = SBATCH.parse(["-Jscript", "-t1", "-pa", "--mem=1G"])[0]
    variables = list(read_variables({"SBATCH_JOB_NAME": "variable", "SBATCH_TIMELIMIT": "2", "SBATCH_BATCH": "1"}))
    merged = merge(script, variables, SBATCH.parse(["-t3", "--mem-per-cpu=5"])[0])

    expected = {"job-name": "variable", "time": "3", "partition": "a", "mem-per-cpu": "5"}
    assert {name: option.text for name, option in merged.items()} == expected
    assert "SBATCH_BATCH: ignored" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("-n4 -c2 --mem-per-cpu=1gb", ([4], 8, 8192, 0, "")),
        ("-N2-4 -n3 --mem=1500K", ([2, 1], 2, 2, 0, "")),
        ("-n4 --ntasks-per-node=2 --gres=gpu", ([2, 2], 2, 0, 1, "")),
        ("--gres=gpu:2", ([1], 1, 0, 2, "")),
        ("--gres=gpu:2080ti:3", ([1], 1, 0, 3, "2080ti")),
        ("--gres=gpu:a40 --cpus-per-gpu=6 --mem-per-gpu=2G", ([1], 6, 2048, 1, "a40")),
        ("-N2 --gpus=h100:4 --gpus-per-task=1", ([2, 2], 2, 0, 2, "h100")),
        ("-G2 --ntasks-per-gpu=2", ([4], 4, 0, 2, "")),
    ],
)
def test_options_become_each_nodes_request(text, expected):
    assert read_request(flags(text))[:5] == expected


@pytest.mark.parametrize(
    "text",
    """-c0 -n٣ -N65 --mem=1.5G --gres=mps:1 --gres=gpu:1,mps:1 -G:1 --mem-per-gpu=1 -wn[1 -Ca|b
    -a5-1 -a1-9:0 -a1%x -a0-999999999 -dafterok:1_2 -dafterok:1?afterok:2 --signal=KILL -t1h --open-mode=x""".split(),
)
def test_an_invalid_value_is_refused_with_its_option(text):
    with pytest.raises(CliError, match=r"^--[-a-z]+=\S+: "):
        read_request(flags(text))


def test_fewer_tasks_than_ntasks_per_node_draw_a_warning(capsys):
    assert read_request(flags("-n1 --ntasks-per-node=2")).tasks == [1]
    assert "--ntasks-per-node=2: only an upper bound" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["scancel 9", "scontrol requeue 9", "scontrol update JobId=9 TimeLimit=+5"])
def test_someone_elses_job_is_refused_with_its_owner(api, rmctl, command):
    row = {"id": 9, "project": "user--ana", "name": "job-9.primary.run", "user": "ana", "phase": "running"}
    row |= dict.fromkeys(("gangSize", "tasks", "exit", "startedAt", "rank", "verdict", "reason", "nodes"), "")
    api.on(
        "GET workload", Response({"now": 0, "items": [row | {"attempt": 1, "timeLimitSeconds": 60, "finite": True}]})
    )
    for route in (
        "GET namespaces/user--ana/jobs/job-9.primary.run",
        "POST namespaces/user--ana/jobs/job-9.primary.run/control",
    ):
        api.on(route, status(403, "Forbidden", "select a project with -p user--ben"))

    result = rmctl(*command.split())
    assert (result.code, result.err) == (1, f"{command.split()[0]}: error: job 9 belongs to ana\n")


def test_afterok_outranks_afterany_for_the_same_job():
    assert values.dependencies("afterok:1:2,afterany:2:3").goals == {1: "completed", 2: "completed", 3: "ended"}


def test_time_limits_are_rounded_up_to_minutes():
    texts = "5 2:30 1:02:00 2-3 2-3:04 1-0:0:1 0 UNLIMITED -1".split()
    assert [values.time_limit(text) / 60 for text in texts] == [5, 3, 62, 3060, 3064, 1441, 0, 0, 0]


def test_export_selects_and_sets_variables():
    ambient = {"A": "1", "B": "2"}
    selected = [select_variables(text, ambient) for text in ("NONE", "A,C=x=y", "A=0,all", "C='1,2'")]
    assert selected == [{}, {"A": "1", "C": "x=y"}, {"A": "0", "B": "2"}, {"C": "'1,2'"}]


@given(st.lists(st.from_regex(r"(n|gpu-|a1b)[0-9]{0,3}", fullmatch=True), max_size=8))
def test_a_host_list_expands_to_its_names_in_order(names):
    assert values.hosts(format_hosts(names)) == names


def test_file_name_patterns():
    variables = {"SLURM_JOB_ID": "7", "SLURM_JOB_NAME": "%j", "SLURM_JOB_USER": "ana", "SLURMD_NODENAME": "n1"}
    variables |= {"SLURM_NODEID": "0", "SLURM_PROCID": "1"}
    assert expand_pattern("%x %u %3j %J %N %t %A %a %% %q", variables) == "%j ana 007 7 n1 1 7 4294967294 % %q"
    assert expand_pattern("\\%j", variables) == "%j"


def test_links_replace_no_file(tmp_path):
    assert [main(["slurm-links", str(tmp_path / "bin")]) for _ in range(2)] == [0, 0]
    assert (tmp_path / "bin/squeue").resolve().name == "rmctl"

    (tmp_path / "srun").write_text("Slurm's own")
    assert main(["slurm-links", str(tmp_path)]) == 1
    assert sorted(path.name for path in tmp_path.iterdir()) == ["bin", "srun"]


def test_links_into_another_installation_are_repaired(tmp_path):
    (tmp_path / "old/bin").mkdir(parents=True)
    (tmp_path / "old/bin/rmctl").touch()
    for name, installation in (("sbatch", "old"), ("srun", "removed"), ("seff", "removed")):
        (tmp_path / name).symlink_to(tmp_path / installation / "bin/rmctl")
    assert main(["slurm-links", str(tmp_path)]) == 0
    assert {(tmp_path / name).readlink() for name in ("sbatch", "srun", "seff")} == {(tmp_path / "sinfo").readlink()}
