"""The script `deploy.py`, which uses the command line and the HTTP API, and the commands beside it."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tests.compatibility.conftest import Workplace

WRONG = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: wrong}
spec: {replicas: 1}
"""


@pytest.mark.slow
def test_a_site_is_deployed_operated_and_deleted(workplace: Workplace) -> None:
    """One test, since most of its time is the start of the server."""
    workplace.run(sys.executable, "deploy.py", "site.yaml", "site", expect=4)  # no server answers
    workplace.start("rmctl", "server")
    workplace.run(sys.executable, "deploy.py", "site.yaml", "site", expect=6)  # there is no node
    workplace.join("box")
    workplace.run("rmctl", "diff", "-f", "site.yaml", expect=1)
    report = {
        "changes": 1,
        "jobs": {"site.primary.web": "box"},
        "bundles": ["site"],
        "explained": True,
        "missing": [404, "Status", "NotFound"],
        "healthy": 200,
    }
    assert json.loads(workplace.run(sys.executable, "deploy.py", "site.yaml", "site")) == report
    again = json.loads(workplace.run(sys.executable, "deploy.py", "site.yaml", "site"))
    assert again == {**report, "changes": 0}

    assert workplace.run("rmctl", "get", "bundles", "-o", "name").strip() == "bundle/site"
    assert int(workplace.run("rmctl", "get", "job/site/primary/web", "-o", "jsonpath={.status.pid}")) > 0
    assert workplace.run("rmctl", "logs", "site/web") == "serving\n"
    workplace.run("rmctl", "exec", "site/web", "--", "sh", "-c", "exit 9", expect=9)
    workplace.run("rmctl", "wait", "bundle/site", "--for=delete", "--timeout", "100ms", expect=7)
    workplace.run("rmctl", "stop", "site/web", "--now")
    workplace.run("rmctl", "start", "site/web")

    (workplace.directory / "wrong.yaml").write_text(WRONG)
    workplace.run("rmctl", "apply", "-f", "wrong.yaml", expect=2)
    workplace.run("rmctl", "delete", "-f", "site.yaml")
    workplace.run("rmctl", "get", "bundle", "site", expect=3)
    workplace.run("rmctl", "delete", "bundle/site", "--ignore-not-found")
