"""The end of a runner's output is masked before it is truncated, and the options about it are checked."""

from __future__ import annotations

import os
import re
import threading

import pytest

from rmctl import Spec, resource_manager
from rmctl.controllers.definitions.ipc.masking import SecretMask
from rmctl.controllers.definitions.ipc.output import BUFFER_BYTES, MAX_BYTES, TRUNCATED, RunnerOutput
from rmctl.controllers.definitions.runner.execution import describe_options
from rmctl.testing import SEALER

SECRET = "Z" + "q" * 998 + "Y"


def collect(text: str) -> str:
    output, (read_end, write_end) = RunnerOutput(), os.pipe()
    reader = threading.Thread(target=output.read, args=(os.fdopen(read_end, "rb"),))
    reader.start()
    with os.fdopen(write_end, "w", encoding="utf-8") as pipe:
        print(text, end="", file=pipe, flush=True)
        taken = output.take(SecretMask(SEALER, [SECRET]))
    reader.join()
    assert output.take(SecretMask(SEALER)) == ""
    return taken


@pytest.mark.parametrize(
    "text",
    [SECRET + "." * (MAX_BYTES - 500), SECRET * (BUFFER_BYTES // len(SECRET) + 5), "é" * MAX_BYTES + SECRET],
    ids=["across the limit", "across the start of the buffer", "after long characters"],
)
def test_truncation_leaves_no_part_of_a_secret(text: str) -> None:
    taken = collect(text)
    assert "q" not in taken
    assert 0 < len(taken.encode()) <= MAX_BYTES


def test_truncation_keeps_whole_lines_and_says_so() -> None:
    first, *lines = collect("0123456789\n" * MAX_BYTES).splitlines(keepends=True)
    assert (first, set(lines)) == (TRUNCATED, {"0123456789\n"})


class SourceSpec(Spec):
    git_ref: str = ""


@pytest.mark.parametrize(
    ("plan", "fields"), [(False, None), (True, []), (["git_ref"], ["gitRef"]), (["gitRef"], ["gitRef"])]
)
def test_the_fields_of_a_restricted_preview_are_spelled_as_in_manifests(plan, fields) -> None:
    definition = resource_manager("source", spec=SourceSpec, plan=plan)(lambda ctx, _: ctx.settled())
    assert describe_options(definition)["plan"] == fields


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"plan": "gitRef"}, "plan: expected True, False or a list of spec fields"),
        ({"plan": []}, "plan: expected True, False or a list of spec fields"),
        ({"plan": ["ref"]}, "plan: the spec has no field 'ref'; valid fields: gitRef"),
        ({"logs": "viewers"}, 'logs: expected "admins" or "operators", got \'viewers\''),
    ],
)
def test_an_invalid_option_is_rejected(options, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        resource_manager("source", spec=SourceSpec, **options)
