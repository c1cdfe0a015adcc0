"""The server does not import libraries that it never uses."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
from rmctl.cli.server.main import run

code = run(data=None, http=["no port"])
print(code, "structlog" in sys.modules, "rich" in sys.modules)
import rich
"""


def test_the_server_loads_structlog_without_rich_and_leaves_rich_importable() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert result.stdout == "2 True False\n"
