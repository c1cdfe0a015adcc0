"""The shim imports no third-party libraries, and the agent imports none of the server's."""

from __future__ import annotations

import subprocess
import sys

from rmctl.agent.jobs.fork_client import ISOLATED_PYTHON, ROOT


def test_the_shim_loads_the_standard_library_only():
    imports = "from rmctl.agent.shim import fork_server, main"
    code = f"import sys; sys.path.append(sys.argv[1]); {imports}; print(*sys.modules)"
    result = subprocess.run([*ISOLATED_PYTHON, code, ROOT], capture_output=True, text=True, check=True)
    roots = {name.partition(".")[0] for name in result.stdout.split()}
    assert roots - set(sys.stdlib_module_names) - {"__main__"} == {"rmctl"}


def test_an_agent_loads_neither_database_nor_models_nor_server():
    code = "import sys; from rmctl.agent import main; print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    roots = {name.removeprefix("rmctl.").partition(".")[0] for name in result.stdout.split()}
    assert (
        roots & {"sqlalchemy", "sqlite3", "pydantic", "starlette", "uvicorn", "typer", "store", "controllers"} == set()
    )
