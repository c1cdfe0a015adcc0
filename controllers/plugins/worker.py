"""The process that loads the placer's plugins and answers the questions of the server."""

from __future__ import annotations

import fcntl
import os
import select
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from rmctl.controllers.definitions.ipc.channel import Channel
from rmctl.controllers.definitions.ipc.child import connect_to_parent
from rmctl.controllers.plugins.loading import load, sources
from rmctl.controllers.plugins.process import OURS
from rmctl.controllers.plugins.protocol import (
    Admit,
    AskAboutNode,
    Asked,
    Pick,
    Plan,
    Rule,
    describe_plugins,
    read,
    rules_of,
)
from rmctl.placement.plugins.interface import Plugin, PluginRun, sealed_request
from rmctl.placement.plugins.sandbox import PluginFailed, as_reason, contained
from rmctl.resources.canonical_json import Document
from rmctl.resources.validation import Invalid

Mark = Callable[[int], None]
"""Records the number of the running rule where the server can read it; 0 if none runs."""


class Desk:
    """Answers questions with the rules of the plugins, and marks each rule while it runs."""

    def __init__(self, plugins: Sequence[Plugin], mark: Mark) -> None:
        numbers = {rule: number for number, rule in enumerate(rules_of(describe_plugins(plugins)), 1)}
        self._plugins = tuple(_marking(plugin, numbers, mark) for plugin in plugins)
        self._plan: Plan | None = None
        self._run = PluginRun(())

    def answer(self, asked: Asked) -> Document:
        plan, question = asked
        if plan is not None:
            self._plan = plan
            self._run = PluginRun([_without(plugin, plan.away) for plugin in self._plugins])
        assert self._plan is not None
        request, run = self._plan.request, self._run
        run.forget()
        match question:
            case AskAboutNode(node):
                refused = run.refusal(request, node)
                if refused is None:
                    return {"scores": {name: run.score(name, request, node) for name in run.scorers}}
                return {"refused": refused[0], "why": refused[1]}
            case Pick(kind, node, able, count):
                try:
                    return {"picks": list(run.pick(kind, request, node, able, count))}
                except PluginFailed:
                    return {"picks": None}
            case Admit(plugin):
                rule = next(one.admit for one in self._plugins if one.id == plugin)
                assert rule is not None
                try:
                    return {"said": contained(as_reason, rule, sealed_request(request))}
                except PluginFailed as failed:
                    return {"said": str(failed)}


def _marking(plugin: Plugin, numbers: dict[Rule, int], mark: Mark) -> Plugin:
    def marked(kind: str, name: str, rule: Callable[..., object]) -> Callable[..., object]:
        number = numbers[kind, name]

        def asked(*arguments: Any) -> object:
            mark(number)
            return rule(*arguments)

        return asked

    return replace(
        plugin,
        filters={name: marked("filter", name, rule) for name, rule in plugin.filters.items()},
        scorers=tuple(replace(one, score=marked("scorer", one.id, one.score)) for one in plugin.scorers),
        pickers={kind: marked("picker", kind, rule) for kind, rule in plugin.pickers.items()},
        admit=None if plugin.admit is None else marked("admit", plugin.id, plugin.admit),
    )


def _without(plugin: Plugin, away: frozenset[Rule]) -> Plugin:
    return replace(
        plugin,
        filters={name: rule for name, rule in plugin.filters.items() if ("filter", name) not in away},
        scorers=tuple(one for one in plugin.scorers if ("scorer", one.id) not in away),
    )


def _die_with(life: int) -> None:
    """Let the kernel kill this process once the server has closed the other end of the pipe.

    A thread could not do that, since code in C can block all threads. A parent-death signal would come too early: with
    the end of the thread that started this process.
    """
    fcntl.fcntl(life, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(life, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(life, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    if select.select([life], [], [], 0)[0]:
        os._exit(1)


def main(argv: list[str]) -> None:
    """The arguments are `LIFE_FD MARK_FD [FILE…]`."""
    end, arguments = connect_to_parent(argv)
    life, note = map(int, arguments[:2])
    for descriptor in (life, note):
        os.set_inheritable(descriptor, False)
    _die_with(life)
    for name in OURS:
        os.environ.pop(name, None)
    pid = os.getpid()
    channel = Channel(end)

    def mark(number: int) -> None:
        os.pwrite(note, number.to_bytes(4, "big"), 0)

    try:
        plugins = load(sources(arguments[2:]), lambda number: mark(number + 1))
    except Invalid as invalid:
        channel.send({"unusable": [[one.path, one.message] for one in invalid.errors]})
        return
    mark(0)
    channel.send({"plugins": describe_plugins(plugins)})
    desk = Desk(plugins, mark)
    while (asked := read(end)) is not None:
        said = desk.answer(asked)
        if os.getpid() != pid:
            os._exit(0)  # a rule has forked this process: only the original one answers
        mark(0)
        channel.send(said)


if __name__ == "__main__":
    main(sys.argv[1:])
