"""`rmctl validate` reports errors offline, with the field's line and column."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.cli_runs import Rmctl
from tests.support.elastic_pool import FLEET

MANIFEST = """\
kind: bundle
apiVersion: rmctl/v1
metadata: {{name: hello}}
spec:
  pool: default
  jobs:
    - jobName: web
      requirements: {{requiredCapacity: 1, onRuntimeFailure: drop}}
      {line}
"""


@pytest.fixture
def errors(rmctl: Rmctl, tmp_path: Path) -> Callable[[str], list[str]]:
    """Validate a manifest with one extra line in its job, and return the errors as `LINE:COLUMN: MESSAGE`."""

    def validate(line: str) -> list[str]:
        path = tmp_path / "hello.yaml"
        path.write_text(MANIFEST.format(line=line), encoding="utf-8")
        result = rmctl("validate", "-f", str(path))
        assert result.code == (2 if result.err else 0)
        return [text.partition("hello.yaml:")[2] for text in result.err.splitlines()]

    return validate


def test_a_field_from_another_tool_is_rejected_with_its_position(errors: Callable[[str], list[str]]) -> None:
    assert errors("image: nginx") == []
    (error,) = errors("containers: nginx")
    assert (
        error == "9:7: spec.jobs[0].containers: is not supported; use the image field instead, as in image: nginx:1.27"
    )


def test_a_shell_variable_is_rejected_with_a_hint_to_escape_it(errors: Callable[[str], list[str]]) -> None:
    (error,) = errors("command: [sh, -c, 'echo ${HOME}']")
    assert error.startswith("9:25: spec.jobs[0].command[2]: unknown reference ${HOME}")
    assert "use $${HOME}" in error
    assert errors("command: [sh, -c, 'echo $${HOME}']") == []


def test_a_provider_that_only_the_server_knows_draws_a_warning(rmctl: Rmctl, tmp_path: Path) -> None:
    path = tmp_path / "pool.yaml"
    path.write_text(FLEET.replace("kind: aws", "kind: asw"), encoding="utf-8")
    result = rmctl("validate", "-f", str(path))
    assert result.code == 0
    assert 'pool/cloud: "asw" is not built in, so the server refuses it unless' in result.err
