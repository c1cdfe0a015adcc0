"""The child process that loads placement plugins and serves the server's queries."""

from __future__ import annotations

import fcntl
import os
import select
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from rmctl.controllers.definitions.ipc.channel import MessageChannel
from rmctl.controllers.definitions.ipc.child import connect_to_parent
from rmctl.controllers.plugins.loading import load, sources
from rmctl.controllers.plugins.protocol import (
    Admit,
    AskAboutNode,
    Pick,
    Plan,
    QueryMessage,
    Rule,
    describe_plugins,
    read,
    rules_of,
)
from rmctl.placement.plugins.interface import Plugin, PluginRun, read_only_request
from rmctl.placement.plugins.sandbox import PluginFailed, as_reason, call_sandboxed
from rmctl.resources.canonical_json import Document
from rmctl.resources.validation import Invalid

CHILD_ONLY_VARIABLES = ("PYTHONPATH", "PYTHONUNBUFFERED")
"""Environment variables that the server sets only for this process. Processes that it spawns do not inherit them."""
Mark = Callable[[int], None]
"""Records the running rule's number where the server can read it. 0 means that no rule is running."""


class QueryHandler:
    """Handles queries by calling the plugins' rules, recording which rule is running."""

    def __init__(self, plugins: Sequence[Plugin], mark: Mark) -> None:
        numbers = {rule: number for number, rule in enumerate(rules_of(describe_plugins(plugins)), 1)}
        self._plugins = tuple(_marking(plugin, numbers, mark) for plugin in plugins)
        self._plan: Plan | None = None
        self._run = PluginRun(())

    def handle(self, message: QueryMessage) -> Document:
        plan, query = message
        if plan is not None:
            self._plan = plan
            self._run = PluginRun([_without(plugin, plan.suspended) for plugin in self._plugins])
        assert self._plan is not None
        request, run = self._plan.request, self._run
        run.clear_cache()
        match query:
            case AskAboutNode(node):
                rejection = run.rejection(request, node)
                if rejection is None:
                    return {"scores": {name: run.score(name, request, node) for name in run.scorers}}
                return {"refused": rejection[0], "why": rejection[1]}
            case Pick(kind, node, eligible, count):
                try:
                    return {"picks": list(run.pick(kind, request, node, eligible, count))}
                except PluginFailed:
                    return {"picks": None}
            case Admit(plugin):
                rule = next(candidate.admit for candidate in self._plugins if candidate.id == plugin)
                assert rule is not None
                try:
                    return {"said": call_sandboxed(as_reason, rule, read_only_request(request))}
                except PluginFailed as error:
                    return {"said": str(error)}


def _marking(plugin: Plugin, numbers: dict[Rule, int], mark: Mark) -> Plugin:
    def marked(kind: str, name: str, rule: Callable[..., object]) -> Callable[..., object]:
        number = numbers[kind, name]

        def call(*arguments: Any) -> object:
            mark(number)
            return rule(*arguments)

        return call

    return replace(
        plugin,
        filters={name: marked("filter", name, rule) for name, rule in plugin.filters.items()},
        scorers=tuple(replace(scorer, score=marked("scorer", scorer.id, scorer.score)) for scorer in plugin.scorers),
        pickers={kind: marked("picker", kind, rule) for kind, rule in plugin.pickers.items()},
        admit=None if plugin.admit is None else marked("admit", plugin.id, plugin.admit),
    )


def _without(plugin: Plugin, suspended: frozenset[Rule]) -> Plugin:
    return replace(
        plugin,
        filters={name: rule for name, rule in plugin.filters.items() if ("filter", name) not in suspended},
        scorers=tuple(scorer for scorer in plugin.scorers if ("scorer", scorer.id) not in suspended),
    )


def _die_with(life: int) -> None:
    """Have the kernel kill this process when the server closes its end of the pipe.

    A watchdog thread would not work, because C code can block all threads. A parent-death signal would fire too early,
    when the thread that started this process exits.
    """
    fcntl.fcntl(life, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(life, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(life, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    if select.select([life], [], [], 0)[0]:
        os._exit(1)


def main(argv: list[str]) -> None:
    """The arguments are `LIFE_FD MARK_FD [FILE…]`."""
    sock, arguments = connect_to_parent(argv)
    life, mark_fd = map(int, arguments[:2])
    for descriptor in (life, mark_fd):
        os.set_inheritable(descriptor, False)
    _die_with(life)
    for name in CHILD_ONLY_VARIABLES:
        os.environ.pop(name, None)
    pid = os.getpid()
    channel = MessageChannel(sock)

    def mark(number: int) -> None:
        os.pwrite(mark_fd, number.to_bytes(4, "big"), 0)

    try:
        plugins = load(sources(arguments[2:]), lambda number: mark(number + 1))
    except Invalid as invalid:
        channel.send({"unusable": [[error.path, error.message] for error in invalid.errors]})
        return
    mark(0)
    channel.send({"plugins": describe_plugins(plugins)})
    handler = QueryHandler(plugins, mark)
    while (message := read(sock)) is not None:
        response = handler.handle(message)
        if os.getpid() != pid:
            os._exit(0)  # a rule forked this process, and only the parent may respond
        mark(0)
        channel.send(response)


if __name__ == "__main__":
    main(sys.argv[1:])
