"""Placement plugins in a child process: results match in-process calls, and a hung rule affects only its nodes."""

from __future__ import annotations

import os
import re
import resource
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import structlog

from rmctl.controllers.definitions.ipc.channel import MalformedMessage
from rmctl.controllers.plugins.host import PluginHost, PluginLimits
from rmctl.controllers.plugins.loading import load, sources
from rmctl.controllers.plugins.protocol import parse_admission, parse_node_response, parse_picks
from rmctl.controllers.runtime.outcomes import Stopped
from rmctl.placement import WEIGHTED, Placed, PoolPolicy, plan
from rmctl.placement.plugins.interface import Plugin
from rmctl.placement.policy import with_scorers
from rmctl.resources.validation import Invalid
from tests.support.definition_host import has_exited
from tests.support.pidfds import pidfd_open
from tests.support.placement_gpus import a_gpu_node, gpus
from tests.support.placement_worlds import LOCAL, a_claim, a_fleet, a_node, a_request

pytestmark = pytest.mark.slow

LONG_TIMEOUTS = PluginLimits(response_seconds=60, load_seconds=60, reload_seconds=60)
SHORT_TIMEOUT = replace(LONG_TIMEOUTS, response_seconds=1)
"""A short timeout, for rules that hang."""
FLEET = a_fleet(a_node("a"), a_node("b"))
HEAD = """
import os, re, signal, socket, sys, time
from pathlib import Path
from rmctl.plugins import Plugin, Scorer
"""
TIMED_OUT = "did not respond within 1s and is suspended for 1m"


class PluginHarness:
    """A plugin host for a single file, with a manual clock."""

    def __init__(self, directory: Path, text: str, limits: PluginLimits) -> None:
        self.path = directory / "plugin.py"
        self.path.write_text(HEAD + text)
        self.now = 1000.0
        self.host = PluginHost([str(self.path)], lambda: self.now, limits)
        self.plugins: tuple[Plugin, ...] = ()

    def load(self) -> PluginHarness:
        self.plugins = self.host.load()
        return self

    @property
    def pid(self) -> int:
        child = self.host._child
        assert child is not None
        return child.pid

    def plan(self, fleet: Any = FLEET, **fields: Any) -> Any:
        return plan(a_request(**fields), fleet, under(self.plugins))

    def rejections(self, **fields: Any) -> dict[str, str]:
        return {rejection.node: rejection.text for rejection in self.plan(**fields).rejections}


def under(plugins: tuple[Plugin, ...]) -> PoolPolicy:
    scorers = [(scorer.id, scorer.weight) for plugin in plugins for scorer in plugin.scorers]
    return PoolPolicy(tiers=(LOCAL,), ranking=with_scorers(WEIGHTED, scorers), plugins=plugins)


@pytest.fixture
def make_harness(tmp_path: Path) -> Iterator[Callable[..., PluginHarness]]:
    harnesses: list[PluginHarness] = []

    def build(text: str, limits: PluginLimits = LONG_TIMEOUTS) -> PluginHarness:
        harnesses.append(PluginHarness(tmp_path, text, limits))
        return harnesses[-1].load()

    yield build
    for harness in harnesses:
        harness.host.close()


def a_filter(body: str) -> str:
    return f"""
def rule(request, node):
    {body}
p = Plugin("p", filters={{"f": rule}})
"""


def test_hosted_plugins_give_the_same_results_as_in_process_plugins(make_harness):
    text = """
def in_order(request, node, able, wanted):
    return able[-wanted:]
def labelled(request, node):
    return None if node.label("rack") else f"no rack, and {len(node.claims)} on it"
p = Plugin(
    "p",
    filters={"racks": labelled, "raises": lambda request, node: 1 / 0 if node.name == "e" else None},
    scorers=(Scorer("s", lambda request, node: {"a": 0.1, "b": 1 / 3, "c": 7}.get(node.name), 0.5),),
    pickers={"gpu": in_order},
    admit=lambda request: "not tonight" if request.bundle == "night" else None,
)
"""
    hosted = make_harness(text)
    in_process = load(sources([str(hosted.path)]))
    racks = {"rack": "r1"}
    fleet = a_fleet(
        *(a_gpu_node(name, 4, labels=racks, gpuModel="H100") for name in "abce"),
        a_gpu_node("d", 4, labels=racks),
        a_gpu_node("f", 4),
        claims=[a_claim("f"), a_claim("a", devices=(("gpu-03", 1000),))],
    )
    for request in (a_request(devices=(gpus(2),)), a_request(), a_request(bundle="night")):
        assert plan(request, fleet, under(hosted.plugins)) == plan(request, fleet, under(in_process))
    assert [device.id for device in hosted.plan(fleet, devices=(gpus(2),)).outcome.devices] == ["gpu-02", "gpu-03"]


@pytest.mark.parametrize(
    "body",
    [
        "time.sleep(1e6)",
        "sum(range(10**12))",
        "re.match('(a+)+$', 'a' * 60 + 'b')",
        pytest.param(
            "exec('while True: pass')",
            marks=pytest.mark.skipif(sys.version_info >= (3, 12), reason="the step limit ends this loop"),
        ),
    ],
    ids=["sleep", "sum", "regex", "loop"],
)
def test_hung_rule_rejects_only_its_own_nodes(make_harness, body):
    """Earlier rules still give their own results, and so do the others once the child is restarted."""
    harness = make_harness(
        f"""
def slow(request, node):
    if node.name != "c":
        {body}
first = Plugin("first", filters={{"first": lambda r, node: "is c" if node.name == "c" else None}})
second = Plugin("second", filters={{"slow": slow}})
third = Plugin("third", filters={{"third": lambda r, node: None}}, scorers=(Scorer("s", lambda r, node: 1),))
""",
        SHORT_TIMEOUT,
    )
    child = harness.pid
    assert harness.plan(a_fleet(a_node("c"))).rejections[0].text == "is rejected by first: is c"
    assert harness.rejections() == {"a": f"is rejected by slow: {TIMED_OUT}", "b": f"is rejected by slow: {TIMED_OUT}"}
    assert harness.plan(a_fleet(a_node("c"))).rejections[0].text == "is rejected by first: is c"
    assert has_exited(child)
    assert harness.pid != child


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("os._exit(3)", "crashed with exit code 3 and is suspended for 1m"),
        ("os.kill(os.getpid(), signal.SIGSEGV)", "crashed with signal 11 and is suspended for 1m"),
        ("x = bytearray(4 << 30)", "failed: MemoryError"),
        ("return 'x' * 5_000_000", "x" * 299 + "…"),
        ("return object()", "returned a value of type object, expected None or a reason"),
        ("sys.exit(3)", "failed: SystemExit: 3"),
        ("node.claims.clear()", "failed: AttributeError: 'mappingproxy' object has no attribute 'clear'"),
        ("while True: len('x')", "exceeded the step limit"),
    ],
)
def test_rule_failure_becomes_the_rejection_reason(make_harness, body, message):
    assert make_harness(a_filter(body)).rejections() == {
        "a": f"is rejected by f: {message}",
        "b": f"is rejected by f: {message}",
    }


def test_plugins_run_on_a_python_without_memfd_create(make_harness, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    assert make_harness(a_filter("return 'no'")).rejections()["a"] == "is rejected by f: no"


def test_rule_output_is_logged_and_truncated(make_harness):
    with structlog.testing.capture_logs() as logs:
        harness = make_harness(a_filter("print('looked at', node.name); print('y' * 1_000_000, file=sys.stderr)"))
        assert isinstance(harness.plan().outcome, Placed)
        child = harness.host._child
        harness.host.close()
        child._output_reader.join()
    printed = [entry["text"] for entry in logs if entry["event"] == "plugin output"]
    assert printed[:2] == ["looked at a", "y" * 300]
    assert len(printed) == 200


def test_hung_rule_is_retried_after_a_cooldown(make_harness, tmp_path):
    flag = tmp_path / "stuck"
    flag.touch()
    harness = make_harness(a_filter(f"Path({str(flag)!r}).exists() and time.sleep(1e6)"), SHORT_TIMEOUT)
    assert set(harness.rejections().values()) == {f"is rejected by f: {TIMED_OUT}"}
    flag.unlink()
    harness.now += 59
    assert set(harness.rejections().values()) == {f"is rejected by f: {TIMED_OUT}"}
    harness.now += 1
    assert isinstance(harness.plan().outcome, Placed)


def test_hung_rule_is_suspended_per_pool_and_globally_after_three_pools(make_harness):
    harness = make_harness(a_filter("request.pool == 'good' or time.sleep(1e6)"), SHORT_TIMEOUT)
    pools = {pool: a_fleet(a_node(f"{pool}-1", pool=pool)) for pool in ("one", "two", "three", "good")}

    def placed(pool: str) -> bool:
        return harness.plan(pools[pool], pool=pool).placed

    assert [placed(pool) for pool in ("one", "good", "two", "good", "three", "good")] == [False, True] * 2 + [False] * 2


def test_rules_that_together_exceed_the_plan_timeout_are_suspended(make_harness):
    harness = make_harness(a_filter("return None"), replace(LONG_TIMEOUTS, plan_seconds=5))
    ticks = iter(range(1000))
    harness.host._monotonic = lambda: next(ticks) * 2.0
    message = "is rejected by f: and the other plugins took more than 5s for one job and is suspended for 1m"
    assert harness.plan(a_fleet(*map(a_node, "abcd"))).rejections[-1].text == message


def test_hung_scorer_is_named(make_harness):
    harness = make_harness(
        'p = Plugin("p", scorers=(Scorer("s", lambda r, node: node.name == "a" and time.sleep(9e9)),))', SHORT_TIMEOUT
    )
    assert harness.rejections() == {"a": f"is rejected by s: {TIMED_OUT}", "b": f"is rejected by s: {TIMED_OUT}"}


def test_hung_picker_is_named(make_harness):
    harness = make_harness('p = Plugin("p", pickers={"gpu": lambda *_: time.sleep(1e6)})', SHORT_TIMEOUT)
    fleet = a_fleet(a_gpu_node("a", 4), a_gpu_node("b", 2))
    result = harness.plan(fleet, devices=(gpus(2),))
    assert [rejection.text for rejection in result.rejections] == [f"is rejected by the picker for gpu: {TIMED_OUT}"]
    assert result.outcome.node == "b"  # exactly two GPUs, so the picker is not called


def test_invalid_picker_result_rejects_the_node(make_harness):
    harness = make_harness('p = Plugin("p", pickers={"gpu": lambda *_: [["gpu-00"]]})')
    result = harness.plan(a_fleet(a_gpu_node("a", 4)), devices=(gpus(2),))
    assert [rejection.text for rejection in result.rejections] == [
        "is rejected by the picker for gpu: returned an invalid selection"
    ]


def test_hung_admission_check_is_reported(make_harness):
    harness = make_harness(
        'p = Plugin("p", admit=lambda request: request.bundle == "ch" and time.sleep(1e6) or None)', SHORT_TIMEOUT
    )
    assert harness.plan().outcome.reason == f"p: {TIMED_OUT}"
    assert harness.plan(bundle="other").outcome.reason == f"p: {TIMED_OUT}"


def test_changed_plugin_file_is_not_loaded_by_a_new_child(make_harness):
    harness = make_harness(a_filter("os._exit(1)"))
    harness.rejections()
    harness.path.write_text(HEAD + 'p = Plugin("p", filters={"g": lambda request, node: None})')
    harness.now += 60
    message = "is rejected by f: has changed; restart the server to load it and is suspended for 1m"
    assert harness.rejections() == {"a": message, "b": message}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("sum(range(10**12))", "did not load within 1s"),
        ("os._exit(3)", "crashed with exit code 3 while loading"),
        ("x = bytearray(4 << 30)", "MemoryError"),
        ("raise SystemExit(3)", "SystemExit: 3"),
    ],
)
def test_a_file_that_cannot_be_loaded_is_named(tmp_path, text, message):
    broken = PluginHarness(tmp_path, text, replace(LONG_TIMEOUTS, load_seconds=1 if "sum" in text else 60))
    with pytest.raises(Invalid) as refused:
        broken.load()
    assert str(refused.value) == f'settings.placement.plugins[0]: "{broken.path}": {message}'
    broken.host.close()


def test_failure_to_spawn_the_child_is_reported(make_harness):
    harness = make_harness(a_filter("os._exit(1)"))
    harness.rejections()
    harness.now += 60
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    open_files = len(list(Path("/proc/self/fd").iterdir()))
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, hard))
    try:
        rejections = harness.rejections()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert rejections == {
        "a": "is rejected by f: could not be started: Too many open files",
        "b": "is rejected by f: could not be started: Too many open files",
    }


def test_without_plugins_nothing_is_started():
    host = PluginHost([], lambda: 0.0)
    assert (host.load(), host._child) == ((), None)
    host.close()


KIND = """
def kind(descriptor):
    path = Path("/proc/self/fd", descriptor)
    return str(path.readlink()).partition(":")[0] if path.exists() or path.is_symlink() else ""
"""


def test_child_inherits_no_server_file_descriptors(make_harness):
    with socket.create_server(("127.0.0.1", 0)) as listening:
        os.set_inheritable(listening.fileno(), True)
        rejections = make_harness(
            a_filter("return ' '.join(sorted(map(kind, os.listdir('/proc/self/fd'))))") + KIND
        ).rejections()
    shared = "/memfd" if hasattr(os, "memfd_create") else r"/\S+ \(deleted\)"
    assert re.fullmatch(f"is rejected by f:  /dev/null {shared} pipe pipe pipe socket", rejections["a"])


def test_closing_the_host_interrupts_a_running_rule(make_harness, tmp_path):
    fifo = tmp_path / "door"
    os.mkfifo(fifo)
    harness = make_harness(
        a_filter(f"Path({str(fifo)!r}).write_text('in'); sum(range(10**12))"),
        replace(LONG_TIMEOUTS, response_seconds=1e6),
    )
    child, raised = harness.pid, []

    def planned() -> None:
        try:
            harness.plan()
        except Stopped as stopped:
            raised.append(stopped)

    thread = threading.Thread(target=planned)
    thread.start()
    assert fifo.read_text() == "in"
    harness.host.close()
    thread.join()
    assert len(raised) == 1
    assert has_exited(child)
    with pytest.raises(Stopped):
        harness.plan()


def test_child_exits_when_the_server_is_killed(tmp_path):
    """This holds even though the rule blocks every thread in the child."""
    fifo = tmp_path / "door"
    os.mkfifo(fifo)
    path = tmp_path / "plugin.py"
    path.write_text(HEAD + a_filter(f"Path({str(fifo)!r}).write_text(str(os.getpid())); sum(range(10**12))"))
    server = f"""
from rmctl.controllers.plugins.host import PluginHost, PluginLimits
from rmctl.placement import PoolPolicy, plan
from tests.support.placement_worlds import LOCAL, a_fleet, a_node, a_request
host = PluginHost([{str(path)!r}], lambda: 0.0, PluginLimits(response_seconds=1e6, load_seconds=60))
plan(a_request(), a_fleet(a_node("a")), PoolPolicy(tiers=(LOCAL,), plugins=host.load()))
"""
    with subprocess.Popen([sys.executable, "-c", server]) as popen:
        child = pidfd_open(int(fifo.read_text()))
        popen.kill()
    select.select([child], [], [])
    os.close(child)
    assert popen.returncode == -signal.SIGKILL


@pytest.mark.parametrize(
    ("read", "response"),
    [
        (parse_node_response, {}),
        (parse_node_response, {"refused": 5, "why": "x"}),
        (parse_node_response, {"refused": "f", "why": None}),
        (parse_node_response, {"scores": {"s": 1 << 21}}),
        (parse_node_response, {"scores": {"s": True}}),
        (parse_node_response, {"scores": {"s": -1}}),
        (parse_node_response, {"scores": [1]}),
        (parse_picks, {"picks": [["a"]]}),
        (parse_picks, {"picks": "ab"}),
        (parse_admission, {"said": True}),
        (parse_admission, {}),
    ],
)
def test_malformed_response_is_rejected(read, response):
    with pytest.raises(MalformedMessage):
        read(response)


def test_host_also_truncates_the_reason():
    assert parse_node_response({"refused": "f", "why": "x\n" * 1000}).reason == ("x\\n" * 100)[:299] + "…"
