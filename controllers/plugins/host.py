"""Calls placement plugins in their child process, and suspends rules that stop responding."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, TypeVar

import structlog

from rmctl.controllers.definitions.ipc.channel import ConnectionClosed, MalformedMessage
from rmctl.controllers.plugins.child_process import PluginProcess
from rmctl.controllers.plugins.loading import sources
from rmctl.controllers.plugins.protocol import (
    Admit,
    AskAboutNode,
    NodeResponse,
    Pick,
    Plan,
    Query,
    Rule,
    pack_query,
    parse_admission,
    parse_node_response,
    parse_picks,
    rules_of,
)
from rmctl.controllers.runtime.outcomes import Stopped
from rmctl.placement.amounts import SCALE
from rmctl.placement.node import NodeView
from rmctl.placement.plugins.interface import Plugin, Scorer
from rmctl.placement.plugins.sandbox import OutOfProcessRule, PluginFailed, PluginTimeout
from rmctl.placement.request import Request
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_duration
from rmctl.resources.validation import FieldError, Invalid

log = structlog.get_logger("rmctl.plugins")
T = TypeVar("T")
ALL_POOLS = ""
MAX_FAILED_POOLS = 3
"""A rule that fails in this many pools is suspended in all pools."""


@dataclass(frozen=True)
class PluginLimits:
    """Limits for the plugin process. `memory_bytes` caps its address space; 0 means unlimited."""

    response_seconds: float = 1.0
    """The combined timeout for all rules on one node."""
    plan_seconds: float = 30.0
    """The combined timeout for all rules in one plan."""
    load_seconds: float = 10.0
    reload_seconds: float = 1.0
    """How long a plan waits for a restarted process to load."""
    suspend_seconds: float = 60.0
    """How long a rule is suspended in a pool after failing to respond."""
    memory_bytes: int = 1024 * 1024 * 1024


DEFAULTS = PluginLimits()


class NoResponse(NamedTuple):
    """A call that got no response. `rule` is the rule at fault; None means unknown, which affects all rules."""

    rule: Rule | None
    text: str


class NodeResult(NamedTuple):
    """The cached response for one node in one plan, and the rules that were suspended at the time."""

    request: Request
    node: NodeView
    suspended: Mapping[Rule, str]
    response: NodeResponse | NoResponse

    def rejection(self, rule: Rule) -> PluginFailed | None:
        """Return the rule's rejection or failure for this node, or None if it accepts the node."""
        if rule in self.suspended:
            return PluginTimeout(self.suspended[rule])
        if isinstance(self.response, NoResponse):
            return PluginTimeout(self.response.text) if self.response.rule in (None, rule) else None
        return PluginFailed(self.response.reason) if self.response.refused == rule[1] else None


class PluginHost:
    """Loads the plugins in a child process, and calls them on behalf of the placer.

    The request is sent once per plan, and each node is sent once for all rules. A child that times out is killed, and
    the next call starts a new one.
    """

    def __init__(self, files: Sequence[str], monotonic: Callable[[], float], limits: PluginLimits = DEFAULTS) -> None:
        self._files = tuple(files)
        self._monotonic = monotonic
        self._limits = limits
        self._lock = threading.Lock()
        self._closed = False
        self._child: PluginProcess | None = None
        self._started_at = 0.0
        self._waited = False
        """True once a plan has waited for the restarted child. Later plans do not wait."""
        self._listing: list[Document] = []
        self._rules: tuple[Rule, ...] = ()
        self._suspended: dict[tuple[Rule, str], tuple[str, float]] = {}
        """Maps (rule, pool) to the reason for its suspension and the expiry time."""
        self._plan: Plan | None = None
        """The plan that was last sent to the child."""
        self._spent = 0.0
        """Seconds spent on the current plan."""
        self._cached: NodeResult | None = None

    def load(self) -> tuple[Plugin, ...]:
        """Load the plugins and return proxies for them. Starts no process if there are none. Raises Invalid."""
        plugin_sources = sources(self._files)
        if not plugin_sources:
            return ()
        try:
            child = self._start()
        except OSError as error:
            raise plugin_sources[0].error(f": cannot start the plugin process: {error.strerror}") from None
        try:
            handshake = child.read_handshake(self._limits.load_seconds)
            problem = f"did not load within {format_duration(self._limits.load_seconds)}"
        except ConnectionClosed:
            handshake, problem = None, ""
        if handshake is None:
            source = plugin_sources[min(max(child.running_rule, 1), len(plugin_sources)) - 1]
            exit_status = self._kill_child()
            raise source.error(f": {problem or f'crashed with {exit_status} while loading'}")
        if "plugins" not in handshake:
            self._kill_child()
            raise Invalid([FieldError(path, message) for path, message in handshake["unusable"]])
        child.loaded = True
        self._listing = handshake["plugins"]
        self._rules = rules_of(self._listing)
        return tuple(map(self._proxy, self._listing))

    def close(self) -> None:
        """Kill the child immediately. Any plan that is waiting for it raises Stopped."""
        self._closed = True
        child = self._child
        if child is not None:
            child.abort()
        with self._lock:
            self._kill_child()

    def _proxy(self, description: Document) -> Plugin:
        return Plugin(
            description["id"],
            {name: OutOfProcessRule(partial(self._filter, ("filter", name))) for name in description["filters"]},
            tuple(
                Scorer(name, OutOfProcessRule(partial(self._score, ("scorer", name))), weight)
                for name, weight in description["scorers"]
            ),
            {kind: OutOfProcessRule(partial(self._pick, ("picker", kind))) for kind in description["pickers"]},
            OutOfProcessRule(partial(self._admit, ("admit", description["id"]))) if description["admit"] else None,
        )

    def _filter(self, rule: Rule, request: Request, node: NodeView) -> str | None:
        rejection = self._evaluate_node(request, node).rejection(rule)
        return None if rejection is None else str(rejection)

    def _score(self, rule: Rule, request: Request, node: NodeView) -> float:
        result = self._evaluate_node(request, node)
        rejection = result.rejection(rule)
        if rejection is None and (isinstance(result.response, NoResponse) or rule[1] not in result.response.scores):
            rejection = PluginFailed("was not called")
        if rejection is not None:
            raise rejection
        assert isinstance(result.response, NodeResponse)
        return result.response.scores[rule[1]] / SCALE

    def _pick(
        self, rule: Rule, request: Request, node: NodeView, eligible: tuple[str, ...], count: int
    ) -> list[str] | None:
        return self._call_rule(rule, request, Pick(rule[1], node, eligible, count), parse_picks)

    def _admit(self, rule: Rule, request: Request) -> str | None:
        return self._call_rule(rule, request, Admit(rule[1]), parse_admission)

    def _evaluate_node(self, request: Request, node: NodeView) -> NodeResult:
        with self._lock:
            cached = self._cached
            if cached is None or cached.request is not request or cached.node is not node:
                suspended = self._suspended_rules(request.pool)
                active_rules = [
                    rule for rule in self._rules if rule[0] in ("filter", "scorer") and rule not in suspended
                ]
                response = (
                    self._call(request, suspended, AskAboutNode(node), parse_node_response)
                    if active_rules
                    else EMPTY_RESPONSE
                )
                cached = self._cached = NodeResult(request, node, suspended, response)
            return cached

    def _call_rule(self, rule: Rule, request: Request, query: Query, parse: Callable[[Document], T]) -> T:
        """Call a single rule and return its result. Raises PluginTimeout if it does not respond."""
        with self._lock:
            suspended = self._suspended_rules(request.pool)
            response = (
                NoResponse(rule, suspended[rule]) if rule in suspended else self._call(request, suspended, query, parse)
            )
        if isinstance(response, NoResponse):
            raise PluginTimeout(response.text)
        return response

    def _suspended_rules(self, pool: str) -> dict[Rule, str]:
        now = self._monotonic()
        self._suspended = {key: (reason, until) for key, (reason, until) in self._suspended.items() if now < until}
        return {rule: reason for (rule, scope), (reason, _) in self._suspended.items() if scope in (pool, ALL_POOLS)}

    def _call(
        self, request: Request, suspended: Mapping[Rule, str], query: Query, parse: Callable[[Document], T]
    ) -> T | NoResponse:
        child = self._ready()
        if isinstance(child, NoResponse):
            return child
        plan = Plan(request, frozenset(suspended))
        is_same_plan = (
            self._plan is not None and self._plan.request is request and self._plan.suspended == plan.suspended
        )
        self._plan, self._spent = plan, self._spent if is_same_plan else 0.0
        limits, began = self._limits, self._monotonic()
        try:
            response = child.call(pack_query((None if is_same_plan else plan, query)), limits.response_seconds)
            if response is None:
                return self._suspend(child, f"did not respond within {format_duration(limits.response_seconds)}")
            result = parse(response)
        except MalformedMessage as error:
            return self._suspend(child, f"returned {error}")
        except ConnectionClosed:
            return self._suspend(child, "crashed with {}")
        self._spent += self._monotonic() - began
        if self._spent > limits.plan_seconds:
            return self._suspend(
                child, f"and the other plugins took more than {format_duration(limits.plan_seconds)} for one job"
            )
        return result

    def _ready(self) -> PluginProcess | NoResponse:
        """Return the loaded child, starting it if necessary. Only one plan waits for a restart, and only briefly."""
        if self._closed:
            raise Stopped
        try:
            child = self._child or self._start()
        except OSError as error:
            return NoResponse(None, f"could not be started: {error.strerror}")
        if self._closed:  # closed concurrently, before `close` could see and kill this child
            raise Stopped
        if child.loaded:
            return child
        seconds, self._waited = 0.0 if self._waited else self._limits.reload_seconds, True
        try:
            handshake = child.read_handshake(seconds)
        except ConnectionClosed:
            return self._suspend(child, "crashed with {}")
        if handshake is None:
            if self._monotonic() < self._started_at + self._limits.load_seconds:
                return NoResponse(None, "is still reloading")
            return self._suspend(child, f"did not reload within {format_duration(self._limits.load_seconds)}")
        if handshake.get("plugins") != self._listing:
            return self._suspend(child, "has changed; restart the server to load it")
        child.loaded = True
        return child

    def _suspend(self, child: PluginProcess, problem: str) -> NoResponse:
        """Kill the child and suspend the running rule in this pool, or in all pools if it has failed in several."""
        rule_number = child.running_rule if child.loaded else 0
        rule = self._rules[rule_number - 1] if 0 < rule_number <= len(self._rules) else None
        exit_status, plan = self._kill_child(), self._plan
        if self._closed:
            raise Stopped
        text = f"{problem.format(exit_status)} and is suspended for {format_duration(self._limits.suspend_seconds)}"
        until = self._monotonic() + self._limits.suspend_seconds
        pool = plan.request.pool if child.loaded and plan is not None else ALL_POOLS
        for failed_rule in (rule,) if rule else self._rules:
            pools = {scope for suspended_rule, scope in self._suspended if suspended_rule == failed_rule} | {pool}
            self._suspended[failed_rule, pool if len(pools) < MAX_FAILED_POOLS else ALL_POOLS] = (text, until)
        log.warning("plugin failed to respond", rule=" ".join(rule or ("any",)), pool=pool, reason=text)
        return NoResponse(rule, text)

    def _start(self) -> PluginProcess:
        child = self._child = PluginProcess(self._files, self._limits.memory_bytes)
        self._started_at, self._waited, self._plan = self._monotonic(), False, None
        return child

    def _kill_child(self) -> str:
        child, self._child = self._child, None
        return "" if child is None else child.end()


EMPTY_RESPONSE = NodeResponse(None)
"""The result when all rules are suspended."""
