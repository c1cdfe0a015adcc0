"""Suggested commands carry their project, and quote their arguments."""

from __future__ import annotations

import subprocess

import pytest

from rmctl.resources.commands import Name, command, quoted
from rmctl.resources.names import Ref, job_ref


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("restart", Ref("bundle", "f", "lab"), "--failed"), "rmctl -n lab restart bundle/f --failed"),
        (("restart", Ref("bundle", "f", "default"), ""), "rmctl restart bundle/f"),
        (("start", Name(job_ref("s/primary/t", "lab"))), "rmctl -n lab start s/primary/t"),
        (("why", job_ref("s/primary/t", "lab")), "rmctl -n lab why job/s/primary/t"),
        (("node lost", Name(Ref("node", "n1"))), "rmctl node lost n1"),
    ],
)
def test_a_command_carries_the_project_of_its_target(words, expected):
    assert command(*words) == expected


def test_a_command_without_a_target_takes_the_project():
    assert quoted("get jobs", project="lab") == "`rmctl -n lab get jobs`"


@pytest.mark.parametrize("key", ["a b; touch x $(id)", "it's", "`id`", "*", "~", "#1", 'a"b\\', "a\nb"])
def test_a_shell_reads_each_argument_as_one_word(key, tmp_path):
    script = "rmctl() { printf '%s\\0' \"$@\"; }; " + command("secret set", Ref("note", key, "lab"), key)
    printed = subprocess.run(["sh", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert printed.split("\0")[:-1] == ["-n", "lab", "secret", "set", f"note/{key}", key]
