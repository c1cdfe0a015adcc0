"""Runner processes are reused, limited and killed with their children, and a failure affects only one key."""

from __future__ import annotations

import os
import resource
import signal
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import psutil
import pytest

from rmctl.controllers.definitions.ipc.guard import MARK_LIMIT
from rmctl.controllers.definitions.ipc.leftovers import RunnerMark, publish_lease, reap
from rmctl.controllers.definitions.ipc.runner_process import RunnerLimits
from rmctl.controllers.definitions.runner_pool import RunnerPool
from rmctl.controllers.definitions.server import fairness
from rmctl.resources.seals import without_seals
from rmctl.store import queue, resources
from tests.support.definition_host import HEAD, HostHarness, a_host_harness, has_exited
from tests.support.waiting import until


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[HostHarness]:
    with a_host_harness(tmp_path) as opened:
        yield opened


@pytest.mark.req("T50")
def test_a_runner_is_reused_until_the_file_changes(harness: HostHarness) -> None:
    path = harness.put("gadget")
    first_ref, second_ref = harness.create("gadget", "one"), harness.create("gadget", "two")
    assert harness.run(limit=5) == 2
    assert harness.pid(first_ref) == harness.pid(second_ref) != os.getpid()
    first = harness.pid(first_ref)
    path.write_text(path.read_text() + "\n# changed\n")
    harness.enqueue(first_ref)
    harness.run()
    assert harness.pid(first_ref) != first
    assert has_exited(first)


@pytest.mark.req("T49")
def test_a_runner_has_its_own_process_group_and_a_restricted_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "sentinel-secret")
    monkeypatch.setenv("GREETING", "hello")
    body = """Path(resource.spec.directory, "seen").write_text(
        f"{os.getpgid(0) == os.getpid()} {os.environ.get('GREETING')} {sorted(os.environ)} {sys.flags.safe_path}"
    )"""
    with a_host_harness(tmp_path, limits=RunnerLimits(load_seconds=60, pass_on=("GREETING",))) as harness:
        harness.put("gadget", body)
        harness.create("gadget", "g", {"directory": str(tmp_path)})
        harness.run()
    seen = (tmp_path / "seen").read_text()
    assert seen.startswith("True hello ")
    assert seen.endswith(" True")
    assert "AWS_SECRET_ACCESS_KEY" not in seen


@pytest.mark.req("T18", "T49")
def test_the_runner_never_receives_the_claim_token(tmp_path: Path) -> None:
    """The definition records everything that its runner received by dumping its own call stack."""
    body = """
    frame, scopes = sys._getframe(), []
    while frame:
        scopes.append(repr(frame.f_locals))
        frame = frame.f_back
    Path(resource.spec.directory, "seen").write_text("".join(scopes))
    """
    with a_host_harness(tmp_path) as harness:
        tokens: list[str] = []
        issue = harness.environment.token
        harness.environment.token = lambda: tokens.append(issue()) or tokens[-1]  # type: ignore[func-returns-value,method-assign]
        harness.put("gadget", body)
        harness.create("gadget", "g", {"directory": str(tmp_path)})
        harness.run()
    seen = (tmp_path / "seen").read_text()
    assert tokens
    assert "'generation': 1" in seen
    assert not [token for token in tokens if token in seen]


@pytest.mark.req("CM8", "T49")
@pytest.mark.parametrize(
    "head",
    [
        "",
        """
import asyncio

@resource_manager("slow", spec=TheSpec, status=TheStatus, deadline=1)
async def reconcile(ctx, resource):
    try:
        await asyncio.sleep(3600)
    finally:
        Path(resource.spec.directory, "cleaned").write_text("yes")
""",
    ],
    ids=["plain", "async"],
)
def test_a_reconcile_that_times_out_runs_its_cleanup(harness: HostHarness, tmp_path: Path, head: str) -> None:
    body = """
    try:
        time.sleep(3600)
    finally:
        Path(resource.spec.directory, "cleaned").write_text("yes")
    """
    path = harness.put("slow", body, deadline=1)
    if head:
        path.write_text(HEAD + head)
    ref = harness.create("slow", "s", {"directory": str(tmp_path)})
    harness.run()
    assert (tmp_path / "cleaned").read_text() == "yes"
    line = next(number for number, text in enumerate(path.read_text().splitlines(), 1) if "sleep(3600)" in text)
    message = f"timed out after 1 s, at slow.resource_manager.py:{line}: the runner was stopped"
    assert harness.events(ref) == [f"ReconcileFailed: {message}"]
    assert harness.errors(ref) == 1


@pytest.mark.req("CM9", "T49")
def test_a_reconcile_that_ignores_its_deadline_is_killed_with_its_children(
    harness: HostHarness, tmp_path: Path
) -> None:
    body = """
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    child = subprocess.Popen(["sleep", "3600"], preexec_fn=lambda: signal.signal(signal.SIGTERM, signal.SIG_IGN))
    daemon = subprocess.getoutput("setsid sleep 3600 >/dev/null 2>&1 & echo $!")
    Path(resource.spec.directory, "pids").write_text(f"{os.getpid()} {child.pid} {daemon}")
    while True:
        try:
            time.sleep(3600)
        except BaseException:
            pass
    """
    harness.put("deaf", body, deadline=1)
    ref = harness.create("deaf", "d", {"directory": str(tmp_path)})
    harness.run()
    started = [int(pid) for pid in (tmp_path / "pids").read_text().split()]
    survivors = [pid for pid in started if not has_exited(pid)]
    for pid in survivors:  # they would outlive the test by an hour
        os.kill(pid, signal.SIGKILL)
    assert (len(started), survivors) == (3, [])
    assert harness.errors(ref) == 1
    assert not list((tmp_path / "data" / "runners").iterdir())


HOSTILE = {
    "exits during a reconcile": ("os._exit(7)", "the runner exited with code 7"),
    "calls sys.exit": ("sys.exit(3)", "the definition called sys.exit(3)"),
    "kills itself": ("os.kill(os.getpid(), signal.SIGKILL)", "the runner was killed by signal 9"),
    "raises": ("raise RuntimeError('no')", "RuntimeError: no (bad.resource_manager.py:"),
    "returns nonsense": ("return 7", "reconcile returned int"),
    "takes all memory": ("x = bytearray(64 << 30)", "out of memory"),
    "recurses": ("f = lambda: f()\n    f()", "RecursionError"),
    "never ends": ("while True: pass", "timed out after 1 s, at bad.resource_manager.py:"),
    "sends an oversized message": (
        "return ctx.settled({'pid': 1}, conditions=[condition_true('Ready', 'x', 'm' * (9 << 20))])",
        "the runner was stopped: it sent a message larger than 8388608 bytes",
    ),
    "sends invalid Unicode": (
        "return ctx.settled(conditions=[condition_true('Ready', 'x', chr(0xd800))])",
        "UnicodeEncodeError",
    ),
    "raises an unprintable exception": (
        "class E(Exception):\n        __str__ = lambda self: 1 / 0\n    raise E()",
        "E: message unavailable: str() raised ZeroDivisionError (bad.resource_manager.py:",
    ),
    "kills its group": ("os.killpg(0, signal.SIGKILL)", "the runner was killed by signal 9"),
    "reads its input": ("input('yes? ')", "EOFError: EOF when reading a line (bad.resource_manager.py:"),
    "clears its import state": (
        "os.chdir('/'); sys.path.clear(); sys.modules.clear(); 1 / 0",
        "ZeroDivisionError" if sys.version_info < (3, 13) else "the runner exited",  # a traceback needs imports there
    ),
    "closes every file": ("os.closerange(0, 4096)", "the runner "),
    "writes to the channel": (
        "os.write(max(int(n) for n in os.listdir('/proc/self/fd') if n > '2'), b'x')\n    raise ValueError('no')",
        "",
    ),
}


@pytest.mark.req("T49", "T23")
def test_a_misbehaving_definition_affects_only_its_own_key(harness: HostHarness) -> None:
    """The cases share one host, and the runner of its healthy kind."""
    harness.put("good")
    for number, (what, (body, message)) in enumerate(HOSTILE.items()):
        harness.put("bad", body, deadline=1 if what == "never ends" else 30)
        bad = harness.create("bad", f"b{number}")
        harness.run()
        assert (message in harness.events(bad)[0], harness.errors(bad)) == (True, 1), (what, harness.events(bad))
        harness.store.write(partial(queue.remove, ref=bad))
        good = harness.create("good", f"g{number}")
        harness.run()
        assert harness.ready(good) == "True/Fine", what


@pytest.mark.req("T49")
def test_a_definition_that_forks_replies_once_and_leaks_no_children(harness: HostHarness, tmp_path: Path) -> None:
    body = """
    for _ in range(5):
        if os.fork() == 0:
            with open(Path(resource.spec.directory, "children"), "a") as file:
                file.write(f"{os.getpid()}\\n")
            if _ % 2:
                time.sleep(3600)
            return ready(ctx, resource)
    while len(Path(resource.spec.directory, "children").read_text().split()) < 5:
        time.sleep(0.01)
    """
    (tmp_path / "children").write_text("")
    harness.put("forks", body)
    ref = harness.create("forks", "f", {"directory": str(tmp_path)})
    harness.run()
    assert harness.ready(ref) == "True/Fine"
    runner = harness.pid(ref)
    harness.host.reconciler.stop()
    children = [int(pid) for pid in (tmp_path / "children").read_text().split()]
    assert len(children) == 5
    assert has_exited(runner)
    alive = [psutil.Process(pid) for pid in children if psutil.pid_exists(pid)]
    assert psutil.wait_procs(alive, timeout=60)[1] == []


@pytest.mark.req("T49")
def test_a_leaked_thread_cannot_create_effects_for_another_resource(harness: HostHarness) -> None:
    """The thread uses its original context, both while the runner is idle and during another reconcile."""
    body = """
    def late():
        for _ in range(200):
            try:
                ctx.effects.ensure(key="late", kind="k", request={}, observe=lambda: None, apply=lambda: "r")
            except Exception:
                time.sleep(0.005)
    if resource.key == "worker":
        threading.Thread(target=late, daemon=True).start()
        return ctx.settled()
    time.sleep(0.1)
    """
    harness.put("thr", body)
    worker, bystander = harness.create("thr", "worker"), harness.create("thr", "well")
    assert harness.run(limit=2) == 2
    assert (harness.ready(bystander), harness.effects(bystander)) == ("True/Fine", [])
    harness.enqueue(bystander)
    harness.enqueue(worker)
    harness.run(limit=2)
    assert (harness.ready(bystander), harness.effects(bystander), harness.errors(bystander)) == ("True/Fine", [], 0)


def test_a_runner_that_sends_unsolicited_messages_is_not_reused(harness: HostHarness) -> None:
    spam = """
    if resource.key == "spam":
        for number in range(3, 64):
            try:
                os.write(number, b'{"proposals": []}\\n')
            except OSError:
                pass
    """
    harness.put("sock", spam)
    harness.create("sock", "spam")
    harness.run()
    bystander = harness.create("sock", "well", {"size": 7})
    harness.run()
    assert (harness.ready(bystander), harness.get(bystander).status.own["size"]) == ("True/Fine", 7)


@pytest.mark.req("T49")
def test_definition_output_is_drained_and_only_its_tail_is_retained(harness: HostHarness) -> None:
    harness.put(
        "loud", "[sys.stdout.write('x' * 1_000_000 + '\\n') for _ in range(200)]\n    os.write(1, b'last words\\n')"
    )
    ref = harness.create("loud", "l")
    harness.run()
    assert harness.ready(ref) == "True/Fine"
    harness.put(
        "loud",
        "[os.write(2, b'y' * 1_000_000) for _ in range(20)]\n    os.write(2, b'\\nlast words\\n')\n    os._exit(1)",
    )
    harness.enqueue(ref)
    harness.run()
    assert harness.events(ref)[0] == "ReconcileFailed: the runner exited with code 1: last words"


@pytest.mark.req("T49")
@pytest.mark.parametrize(
    ("text", "reason", "seconds"),
    [
        ("while True: pass", "loading timed out after 1 s", 1),
        ("import os; os._exit(3)", "the process exited while loading it", 60),
        ("x = bytearray(64 << 30)", "out of memory", 60),
    ],
    ids=["never finishes importing", "exits", "takes all memory"],
)
def test_a_file_that_cannot_be_loaded_stalls_its_own_resources(
    tmp_path: Path, text: str, reason: str, seconds: float
) -> None:
    with a_host_harness(tmp_path, limits=RunnerLimits(load_seconds=seconds, grace_seconds=0.5)) as harness:
        harness.put("bad")
        (harness.files / "bad.resource_manager.py").write_text(text)
        bad = harness.create("bad", "b")
        harness.run()
        assert harness.ready(bad) == "False/DefinitionUnusable"
        stalled = next(condition for condition in harness.get(bad).status.conditions if condition.type == "Stalled")
        assert reason in stalled.message


@pytest.mark.req("T49")
def test_a_load_failure_is_cached_until_the_file_changes(harness: HostHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.put("bad").write_text("def (")
    tried: list[str] = []
    started = RunnerPool._started
    monkeypatch.setattr(
        RunnerPool, "_started", lambda pool, path, digest: tried.append(digest) or started(pool, path, digest)
    )
    refs = [harness.create("bad", name) for name in "abc"]
    assert harness.run(limit=3) == 3
    assert [harness.ready(ref) for ref in refs] == ["False/DefinitionUnusable"] * 3
    assert len(tried) == 1
    harness.put("bad")
    harness.enqueue(refs[0])
    harness.run()
    assert harness.ready(refs[0]) == "True/Fine"


@pytest.mark.req("T49", "T27")
def test_stuck_reconciles_do_not_starve_other_kinds(
    harness: HostHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One kind has more stuck resources than there are workers, yet the other kind does not wait for a deadline."""
    monkeypatch.setattr(fairness, "LONG_SECONDS", 3600.0)  # or a slow start would let the stuck kind overflow
    harness.put("deaf", "Path(resource.spec.directory, str(os.getpid())).touch(); time.sleep(3600)")
    harness.put("good")
    markers = tmp_path / "began"
    markers.mkdir()
    for number in range(6):
        harness.create("deaf", f"d{number}", {"directory": str(markers)})
    harness.host.reconciler.start()
    until(lambda: len(list(markers.iterdir())) >= 3)
    good = harness.create("good", "g")
    until(lambda: harness.ready(good) == "True/Fine")
    assert len(list(markers.iterdir())) == 3


@pytest.mark.req("T51")
def test_an_orphaned_runner_is_killed_but_a_process_that_reused_its_pid_is_not(tmp_path: Path) -> None:
    ours, unrelated = (
        psutil.Popen(["sleep", "3600"], start_new_session=True),
        psutil.Popen(["sleep", "3600"], start_new_session=True),
    )
    records = tmp_path / "runners"
    records.mkdir()
    (records / str(ours.pid)).write_text(repr(ours.create_time()))
    (records / str(unrelated.pid)).write_text(repr(unrelated.create_time() - 1))
    (records / "999999999").write_text("1.0")
    (records / "junk").write_text("")
    assert reap(records) == 1
    assert ours.wait(60) == -signal.SIGKILL
    assert unrelated.poll() is None
    assert list(records.iterdir()) == []
    unrelated.kill()
    unrelated.wait()


@pytest.mark.req("T51")
def test_only_processes_with_a_recorded_mark_are_killed(tmp_path: Path) -> None:
    def start(mark: RunnerMark) -> psutil.Popen:
        """`preexec_fn` would run gRPC's fork handlers in the child, which can abort it."""
        process = psutil.Popen(["sleep", "3600"])
        resource.prlimit(process.pid, MARK_LIMIT, (mark.value, resource.RLIM_INFINITY))
        return process

    ours, of_another_server = start(RunnerMark(tmp_path / "ours")), start(RunnerMark(tmp_path / "theirs"))
    (tmp_path / "ours" / "mark-junk").touch()
    assert reap(tmp_path / "ours") == 1
    assert (ours.poll(), of_another_server.poll()) == (-signal.SIGKILL, None)
    of_another_server.kill()
    of_another_server.wait()


@pytest.mark.parametrize(
    ("ending", "survives"),
    [
        ("1 / 0", False),
        ("ctx.effects.ensure(key='k', kind='k', request={}, observe=lambda: None, apply=lambda: 1 / 0)", False),
        ("pass", True),
    ],
    ids=["raises", "unknown outcome", "succeeds"],
)
def test_a_background_process_does_not_outlive_an_attempt_that_will_be_retried(
    harness: HostHarness, tmp_path: Path, ending: str, survives: bool
) -> None:
    harness.put("gadget", f"os.system('sleep 3600 & echo $! >{tmp_path}/pid'); {ending}")
    harness.create("gadget", "g")
    harness.run()
    assert has_exited(int((tmp_path / "pid").read_text())) != survives


def test_a_runner_is_stopped_when_the_lease_expires(harness: HostHarness, tmp_path: Path) -> None:
    runners = tmp_path / "data" / "runners"
    publish_lease(runners, lambda: 600.0)
    harness.put("slow", f"Path('{tmp_path}/begun').touch(); time.sleep(3600)")
    ref = harness.create("slow", "s")
    harness.host.reconciler.start()
    until((tmp_path / "begun").exists)
    publish_lease(runners, lambda: 0.0)
    events = until(lambda: harness.events(ref))
    assert events == ["ReconcileFailed: the runner was stopped: its server could not renew its lease"]


def test_reserved_and_shared_memory_does_not_count_against_the_limit(tmp_path: Path) -> None:
    body = """
    import mmap
    from concurrent.futures import ThreadPoolExecutor
    reserved, shared = mmap.mmap(-1, 1 << 30), bytearray(40 << 20)
    for _ in range(4):
        if os.fork() == 0:
            time.sleep(3600)
    with ThreadPoolExecutor(20) as threads:
        list(threads.map(time.sleep, [0.6] * 20))
    """
    with a_host_harness(tmp_path, limits=RunnerLimits(128 << 20, load_seconds=60)) as harness:
        harness.put("roomy", body)
        ref = harness.create("roomy", "r")
        harness.run()
        assert (harness.events(ref), harness.ready(ref)) == ([], "True/Fine")


@pytest.mark.req("T51")
def test_a_runner_notices_that_its_server_is_gone(harness: HostHarness, tmp_path: Path) -> None:
    harness.put("gadget")
    ref = harness.create("gadget", "g")
    harness.run()
    runner = psutil.Process(harness.pid(ref))
    (record,) = (tmp_path / "data" / "runners").iterdir()
    assert record.name == f"mark-{runner.rlimit(MARK_LIMIT)[0]}"
    harness.host._pool._idle[0].channel.close()
    assert psutil.wait_procs([runner], timeout=60)[1] == []


@pytest.mark.req("T23")
def test_shutdown_releases_the_claim_without_counting_an_error(harness: HostHarness, tmp_path: Path) -> None:
    harness.put("slow", "Path(resource.spec.directory, 'begun').touch(); time.sleep(3600)")
    ref = harness.create("slow", "s", {"directory": str(tmp_path)})
    harness.host.reconciler.start()
    until((tmp_path / "begun").exists)
    harness.host.reconciler.stop(timeout=120)
    assert (harness.errors(ref), harness.events(ref)) == (0, [])
    with harness.store.read() as tx:
        (row,) = queue.list_all(tx)
    assert row.expires_at is None
    assert row.available_at <= harness.environment.now()
    assert harness.run() == 0


@pytest.mark.req("T23")
def test_shutdown_while_loading_a_file_records_no_error(harness: HostHarness, tmp_path: Path) -> None:
    marker = tmp_path / "begun"
    harness.put("slow", head=f"Path({str(marker)!r}).touch(); time.sleep(3600)")
    ref = harness.create("slow", "s")
    harness.host.reconciler.start()
    until(marker.exists)
    harness.host.reconciler.stop(timeout=120)
    assert (harness.errors(ref), harness.events(ref), harness.ready(ref)) == (0, [], "")


@pytest.mark.req("T57", "S19")
def test_a_secret_leaked_by_a_definition_is_masked_and_never_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = 'sentinel-"quoted"-credential'
    monkeypatch.setenv("THE_TOKEN", secret)
    monkeypatch.setenv("SHORT", "ef")
    body = """
    token = os.environ["THE_TOKEN"]
    print(token, flush=True)
    ctx.event("Leaked", f"the token is {token}")
    ctx.effects.ensure(key="k", kind="make", request={"as": token}, observe=lambda: None, apply=lambda: token)
    if resource.metadata.generation == 2:
        raise ValueError(token)
    if resource.metadata.generation == 3:
        os._exit(1)
    return ctx.settled({"size": 1}, conditions=[condition_true("Ready", "Fine", f"efficient {token}")])
    """
    limits = RunnerLimits(load_seconds=60, grace_seconds=0.5, pass_on=("THE_TOKEN", "SHORT"))
    with a_host_harness(tmp_path, limits=limits) as harness:
        harness.put("leaky", body)
        ref = harness.create("leaky", "l")
        harness.run(limit=5)
        message = harness.get(ref).status.conditions[0].message
        assert without_seals(message) == "efficient ***"
        for generation in (2, 3):
            harness.store.write(
                lambda tx, size=generation: resources.replace(tx, resources.get(tx, ref), document={"size": size})
            )
            until(harness.run)
        assert any("ValueError: ***" in event for event in harness.events(ref))
        assert any("the runner exited with code 1: ***" in event for event in harness.events(ref))
    files = [path for path in (tmp_path / "data").rglob("*") if path.is_file()]
    assert files
    assert not [path for path in files if b"sentinel" in path.read_bytes()]


@pytest.mark.req("CM6")
def test_starting_and_stopping_a_host_are_idempotent(harness: HostHarness) -> None:
    harness.put("gadget")
    ref = harness.create("gadget", "g")
    harness.host.start()
    harness.host.start()
    until(lambda: harness.ready(ref) == "True/Fine")
    harness.host.stop()
    harness.host.stop()
    assert has_exited(harness.pid(ref))
    assert harness.errors(ref) == 0


@pytest.mark.req("T37")
def test_an_effect_whose_runner_dies_before_its_receipt_is_observed_by_the_next_one(
    harness: HostHarness, tmp_path: Path
) -> None:
    body = """
    done = Path(resource.spec.directory, "done")
    def apply():
        done.write_text(done.read_text() + "x" if done.exists() else "x")
        if not Path(resource.spec.directory, "spared").exists():
            os._exit(9)
        return "ref"
    seen = lambda: "found" if done.exists() else None
    ctx.effects.ensure(key="k", kind="make", request={}, observe=seen, apply=apply)
    """
    harness.put("frail", body)
    ref = harness.create("frail", "f", {"directory": str(tmp_path)})
    harness.run()
    assert harness.effects(ref) == [("k", "pending", 1)]
    (tmp_path / "spared").touch()
    harness.enqueue(ref)
    until(harness.run)
    assert harness.effects(ref) == [("k", "applied", 2)]
    assert (tmp_path / "done").read_text() == "x"
    assert harness.ready(ref) == "True/Fine"
