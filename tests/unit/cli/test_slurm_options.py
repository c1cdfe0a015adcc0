"""The table of Slurm's options, and what `sbatch` makes of the options that it honors."""

from __future__ import annotations

import os
import pwd
import runpy
import sys
from datetime import datetime
from importlib import import_module
from pathlib import Path

import pytest

from rmctl.cli.client.transport.contexts import contexts_file
from rmctl.cli.errors import CliError
from rmctl.cli.output.time_syntax import start_time
from rmctl.cli.slurm import values
from rmctl.cli.slurm.dependencies import namesakes
from rmctl.cli.slurm.directives import read_variables
from rmctl.cli.slurm.partitions import Partition, longest_time, with_known_names
from rmctl.cli.slurm.request import merge, read_request
from rmctl.cli.slurm.step_check import find_refusals
from rmctl.cli.slurm.table.sbatch import SBATCH
from rmctl.resources import selectors
from rmctl.resources.names import NODE_NAME
from tests.slurm.manuals import COMMANDS
from tests.support.fake_api import Response, status

SYNTAXES = {name: getattr(import_module(f"rmctl.cli.slurm.table.{name}"), name.upper()) for name in COMMANDS}
COMMON_OPTIONS = {
    "sbatch": """J,job-name=a comment=a D,chdir=a export=a wrap=a o,output=a e,error=a p,partition=a q,qos=a parsable
        exclusive requeue no-requeue n,ntasks=1 ntasks-per-node=1 ntasks-per-gpu=1 c,cpus-per-task=1 cpus-per-gpu=1
        N,nodes=1-2 w,nodelist=n[1] C,constraint=a&b mem=1G mem-per-cpu=1 mem-per-gpu=1 G,gpus=a:1 gpus-per-node=1
        gpus-per-task=1 gres=gpu t,time=1 signal=B:USR1@5 a,array=1-5:2%1 d,dependency=afterok:1,afterany:2 nice
        open-mode=append A,account=a x,exclude=n[1 L,licenses=a mail-type=a mail-user=a wckey=a""",
    "srun": """n,ntasks=1 ntasks-per-node=1 c,cpus-per-task=1 cpus-per-gpu=1 N,nodes=1 w,nodelist=n1 G,gpus=1 gres=gpu
        mem=1 t,time=1 o,output=a e,error=a u,unbuffered cpu-bind=map_cpu:0 p,partition=a pty""",
    "squeue": "j,jobs=1 u,user=a n,name=a p,partition=a t,states=PD o,format=%i h,noheader me",
    "sinfo": "o,format=%P h,noheader",
    "sacct": """j,jobs=1.0 u,user=a name=a o,format=JobID S,starttime=2020-01-01 E,endtime=now X,allocations a,allusers
        M,clusters=a n,noheader P,parsable2""",
    "scancel": "s,signal=USR1 u,user=a n,name=a b,batch M,clusters=a",
}
COMMON_FIELDS = {
    "squeue": "%i %j %u %P %T %t %M %l %D %R",
    "sinfo": "%P %a %l %D %t %N",
    "sacct": """jobid JobIDRaw JobName User Account Partition State Reason ExitCode Elapsed TimeLimit Start End NNodes
        AllocCPUS NodeList""",
}


def flags(text):
    return merge(SBATCH.parse(text.split())[0])


@pytest.mark.parametrize("command", COMMON_OPTIONS)
def test_the_common_options_letters_abbreviations_and_fields_are_accepted(command):
    syntax = SYNTAXES[command]
    spellings = syntax._names
    words = [word.partition("=") for word in COMMON_OPTIONS[command].split()]
    names = [spelling.rpartition(",")[2] for spelling, _, _ in words]
    for (spelling, equals, text), name in zip(words, names, strict=True):
        prefixes = [name[:length] for length in range(1, len(name))]
        unique = [prefix for prefix in prefixes if sum(each.startswith(prefix) for each in spellings) == 1]
        forms = [f"--{prefix}{equals}{text}" for prefix in unique if prefix not in syntax.entries]
        forms += [f"-{spelling[0]}{text}"] if "," in spelling else []
        expected = syntax.parse([f"--{name}{equals}{text}"])[0][0][:2]
        assert {form: syntax.parse([form])[0][0][:2] for form in forms} == dict.fromkeys(forms, expected)
    for field in COMMON_FIELDS.get(command, "").split():
        assert syntax.field("--format", field).row.treatment != "refused"


@pytest.mark.parametrize("command", COMMANDS)
def test_a_row_that_is_not_honored_says_why_and_no_spelling_is_used_twice(command):
    syntax = SYNTAXES[command]
    for entries in (syntax.entries, *syntax.fields.values()):
        assert [name for name, each in entries.items() if each.row.treatment != "honored" and not each.row.note] == []
        spellings = [word for each in entries.values() for word in (each.name, *each.aliases, each.letter) if word]
        assert sorted(spellings) == sorted(set(spellings))


def test_the_reference_is_generated_from_the_table():
    generator = runpy.run_path(str(Path(__file__).parents[3] / "docs" / "tools" / "slurm_reference.py"))
    assert generator["PAGE"].read_text(encoding="utf-8") == generator["page"](), "python docs/tools/slurm_reference.py"


@pytest.mark.parametrize(
    ("is_terminal", "expected"),
    [(False, ["--licenses=b:"]), (True, ["SBATCH_HINT:", "--account=a:", "--licenses=b:"])],
)
def test_a_harmless_option_warns_only_on_a_terminal(capsys, monkeypatch, is_terminal, expected):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    assert list(read_variables({"SBATCH_HINT": "nomultithread"})) == []
    SBATCH.warn_of_ignored(flags("-Aa -Lb").values())
    assert [line.split()[2] for line in capsys.readouterr().err.splitlines()] == expected


def test_a_variable_that_was_ignored_does_not_start_to_take_effect(capsys):
    assert list(read_variables({"SBATCH_WAIT": "1", "SBATCH_RESERVATION": "a"})) == []
    assert capsys.readouterr().err.count("ignored") == 2


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("--input=a", "--input=a: not supported; start the script with `exec <FILE`"),
        ("-dafternotok:1", "afternotok is not supported; use afterany"),
        ("-daftercorr:1", "aftercorr is not supported; use afterok"),
        ("-dafterok:7_5", "submit that task separately, as with --array=5, and depend on its new ID"),
        ("-dafterany:1,afterok:2:7_0", "as with --array=0"),
        ("-dafterok:1?afterok:2", "is not supported; separate the dependencies with commas"),
        ("-dsingleton:1", "expected afterok:ID"),
        ("--kill-on-invalid-dep=no", "expected yes"),
        ("-N2 -n4 -mcyclic", "--distribution=cyclic: not supported with several tasks"),
        ("-n2 -G2 --gpu-bind=single:1", "add --ntasks-per-gpu=1"),
        ("--gpu-bind=map_gpu:0,1", "use --gpus-per-task"),
        ("-N3 -wn[1-2]", "the job needs 3 nodes; name all of them"),
        ("-wn[1-65]", "can name 64 nodes at most"),
        ("-wn[1-999]x[1-999]", "at most 100000 names"),
        ("-F/nonexistent", "cannot read the file: No such file"),
        ("-a[1-2", "not a number"),
        ("-bsoon", r"--begin=soon: expected now\+N"),
    ],
)
def test_a_refusal_names_the_alternative(text, message):
    with pytest.raises(CliError, match=message):
        read_request(flags(text))


@pytest.mark.parametrize(
    "text",
    ["-n4 -mcyclic", "-N2 -mcyclic:block", "-n2 --gpus-per-task=1 --gpu-bind=single:1", "-G2 --gpu-bind=closest"],
)
def test_a_layout_that_changes_nothing_is_accepted(text):
    assert read_request(flags(text)) == read_request(flags(text.rpartition(" ")[0]))


def test_brackets_around_an_arrays_indexes_are_optional():
    assert values.indexes("[0-32]%20") == values.indexes("[0-32%20]") == values.indexes("0-32%20")


def test_a_host_list_can_have_several_ranges_in_a_name():
    assert values.hosts("r[1-2]n[09-10]-ib,a") == ["r1n09-ib", "r1n10-ib", "r2n09-ib", "r2n10-ib", "a"]


def a_partition(size=4, **queue):
    state = {"phase": "running", "capacity": {"vcpu": {"cap": 4}}}
    nodes = [{"metadata": {"name": f"n{number + 1}"}, "status": state} for number in range(size)]
    return Partition("p", is_default=True, spec={"queue": queue}, nodes=nodes)


@pytest.mark.parametrize(
    ("text", "size", "allowed"),
    [
        ("-xn[2,4],gpu[01-99],n9", 1, {"n1", "n3"}),
        ("-xother", 1, {"n1", "n2", "n3", "n4"}),
        ("-wn[1-2],n1", 2, {"n1", "n2"}),
        ("-N1 -wn[1-3] -xn4", 1, {"n1", "n2", "n3"}),
        ("-n2 -wn[1-3]", 2, {"n1", "n2", "n3"}),
    ],
)
def test_node_lists_become_a_selector(text, size, allowed):
    request = with_known_names(read_request(flags(text)), flags(text), a_partition())
    selector = selectors.parse(request.node_selector)
    selected = {name for name in ("n1", "n2", "n3", "n4") if selector.matches({NODE_NAME: name})}
    assert (len(request.tasks), selected) == (size, allowed)


def test_more_nodes_can_be_excluded_than_one_expression_holds():
    options = flags("-xn[1-99]")
    selector = selectors.parse(with_known_names(read_request(options), options, a_partition(100)).node_selector)
    assert [number for number in range(1, 101) if selector.matches({NODE_NAME: f"n{number}"})] == [100]


def test_an_unreadable_exclusion_still_only_warns(capsys):
    assert read_request(flags("-xn[1")).excluded == []
    assert "--exclude=n[1: ignored: expected node names" in capsys.readouterr().err


def test_time_min_lets_a_members_limit_drop_to_the_maximum():
    def limit(text, project="user--ana"):
        return longest_time(flags(text), a_partition(maxTimeSeconds=600), project)

    assert [limit("-t60 --time-min=5"), limit("-t8 --time-min=5"), limit("-t60")] == [600, 480, 3600]
    assert limit("-t60 --time-min=5", "default") == 3600
    with pytest.raises(CliError, match="--time-min=11: exceeds the maximum"):
        limit("-t60 --time-min=11")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("now+90", "2030-06-15 12:31:30"),
        ("now+1hour", "2030-06-15 13:30"),
        ("NOW+2weeks", "2030-06-29 12:30"),
        ("16:00", "2030-06-15 16:00"),
        ("9:15:30", "2030-06-16 09:15:30"),
        ("12:15AM", "2030-06-16 00:15"),
        ("4pm", "2030-06-15 16:00"),
        ("noon", "2030-06-16 12:00"),
        ("tomorrow", "2030-06-16"),
        ("2031-01-20T12:34", "2031-01-20 12:34"),
        ("2020-01-20", "2020-01-20"),
        ("07/04-8:00", "2030-07-04 08:00"),
        ("01/02", "2031-01-02"),
        ("010232", "2032-01-02"),
    ],
)
def test_a_start_time_is_local_and_means_its_next_occurrence(text, expected):
    now = datetime.fromisoformat("2030-06-15 12:30").timestamp()
    assert start_time(text, now) == datetime.fromisoformat(expected).timestamp()


@pytest.mark.parametrize("text", ["", "25:00", "2030-02-30", "now+1year", "now+999999999weeks", "7"])
def test_an_invalid_start_time_is_refused(text):
    with pytest.raises(ValueError, match="expected now"):
        start_time(text, 0)


def test_a_singleton_waits_for_its_unfinished_namesakes_including_one_without_a_status():
    def bundle(number, title="a", after=(), **counts):
        entry = {"jobName": "run", "after": {f"job-{each}/run": "ended" for each in after}}
        metadata = {"name": f"job-{number}", "annotations": {"rmctl/title": title}}
        return {"metadata": metadata, "spec": {"jobs": [entry]}, "status": {"jobs": counts}}

    bundles = [bundle(10, after=[8, 9]), bundle(5, total=1, dropped=1), bundle(6, "b"), bundle(7, total=2, completed=1)]
    bundles += [bundle(8, total=1), bundle(9, after=[8], total=1)]

    def awaited(limit):
        return [int(each["metadata"]["name"].removeprefix("job-")) for each in namesakes(bundles, "a", limit)]

    assert [awaited(limit) for limit in (4, 3, 1)] == [[7, 8, 9, 10], [7, 9, 10], [7, 10]]


def test_a_bare_job_id_means_afterany():
    assert values.dependencies("7,singleton,afterok:8") == ({7: "ended", 8: "completed"}, True)


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("srun --nonsense a", [2]),
        ("true\nfor i in 1 2; do A=1 srun -n $N -c $((N / 2)) \\\n  --nonsense=$X a & done", [3]),
        ("time srun -n0 a; x=1 && srun -N 'x' a", [2, 2]),
        ('echo "it\'s" # it\'s\nsrun -n "$(nproc)" --nonsense', [3]),
        ("srun -n $N -c ${C:-1} -t `cat t` a --nonsense", []),
        ("hostname >hosts; srun -F hosts a; srun -w ./hosts a", []),
        ("srun $OPTIONS --nonsense; srun --$NAME a; srun -$X a; srun --help", []),
        ("# srun --nonsense\necho srun --nonsense 'a\nsrun --nonsense'", []),
    ],
)
def test_a_literal_srun_line_that_will_be_refused_is_found(text, lines):
    assert [int(refusal.split(":")[1]) for refusal in find_refusals(f"#!/bin/bash\n{text}", "job.sh")] == lines


def test_only_a_shell_script_is_searched_for_srun():
    assert list(find_refusals("#!/usr/bin/env python3\nsrun --nonsense", "job.py")) == []


@pytest.mark.parametrize("text", ["-G2 --gpu-bind=closest", "-G2 -n2 --gpu-bind=single:1", "-N2 -n4 -mcyclic"])
def test_srun_submits_a_job_for_a_layout_that_only_its_step_has(api, rmctl, text):
    pool = {"metadata": {"name": "default"}, "spec": {"tiers": [{"scaleOut": "elastic"}]}}
    api.on("GET pools", Response({"items": [pool]}))
    api.on("GET nodes", Response({"items": []}))
    api.on("POST plan", Response({"feasibility": [{"job": "", "nodes": [], "never": None}]}))
    api.on("POST batch", status(403, "Forbidden", "submitted"))
    warning, error = rmctl("srun", *text.split(), "--qos=long", "true").err.splitlines()[:2]
    assert (warning.partition(" --qos")[0], "submitted" in error) == ("srun: warning:", True)
    assert "warning" not in rmctl("srun", *text.split(), "--qos=normal", "true").err


def test_another_users_home_is_passed_over_as_after_sudo(monkeypatch, tmp_path):
    other = next(user for user in pwd.getpwall() if user.pw_uid not in (0, os.getuid()))
    for name in ("RMCTL_CONFIG", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(os, "getuid", lambda: other.pw_uid)
    assert contexts_file().parents[2] == tmp_path
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert contexts_file().parents[2] == Path(other.pw_dir)
