"""The placer is a standalone library that imports no server code."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.architecture.tree import ROOT

LIST_MODULES_SCRIPT = (
    "import sys; from rmctl.placement.explain import explanation, suggestions, trace; "
    "from rmctl.placement import gang; print(*sys.modules)"
)


@pytest.mark.req("P5", "P19")
def test_the_placer_imports_no_server_or_client_modules() -> None:
    result = subprocess.run(
        [sys.executable, "-c", LIST_MODULES_SCRIPT], cwd=ROOT, capture_output=True, text=True, check=True
    )
    loaded = {name.removeprefix("rmctl.").partition(".")[0] for name in result.stdout.split()}
    assert loaded & {"api", "store", "controllers", "cli", "agent", "sqlalchemy", "grpc"} == set()
