"""A command waits for a resource only through `watching.follow`, which handles outages and deletions."""

from __future__ import annotations

import ast

from tests.architecture.tree import modules, parsed, relative_path

OWN_LOOPS = {
    "watch": {"cli/client/watching.py", "cli/commands/events.py"},
    "time.sleep": {
        "cli/client/watching.py",
        "cli/client/outages.py",
        "cli/client/transport/http.py",  # waits for the server to accept a connection, before anything is sent
        "cli/client/token_exchange.py",  # waits for a rate limit, before the command has a token
        "cli/client/undoing.py",  # an undo guard is not a resource
        "cli/commands/definition_logs.py",  # output changes no resource, so no watch reports it
        "cli/commands/run.py",  # reads output until the node has returned all of it
        "cli/commands/server.py",  # waits for the server itself
    },
    "SYNCED": set(),
}
"""The marks of a waiting loop, each with the modules that may contain it."""


def test_no_command_has_a_waiting_loop_of_its_own():
    found = {mark: set() for mark in OWN_LOOPS}
    for path in modules("cli/client", "cli/commands", "cli/probes"):
        for node in ast.walk(parsed(path)):
            if isinstance(node, ast.Constant) and node.value in found:
                found[node.value].add(relative_path(path))
            elif isinstance(node, ast.Call) and ast.unparse(node.func) in found:
                found[ast.unparse(node.func)].add(relative_path(path))
    assert found == OWN_LOOPS
