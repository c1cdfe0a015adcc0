"""The web pages of a large fleet: time and bytes of each, the first paint in Chromium, and the cost of open pages."""

from __future__ import annotations

import gzip
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from statistics import median
from typing import NamedTuple

from benchmarks.figures import Figure, percentile
from rmctl.api.http.pages.freshness import VALID_SECONDS
from rmctl.api.http.pages.render import FOLDER
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.support.browser import browser
from tests.support.page_scene import FAILING_JOB, Scene, a_scene

JOBS, NODES = 10_000, 1_000
ROUNDS = 40
VISITS = 5
OPEN_PAGES = 20
REFRESH_SECONDS = {"in use": 2, "left open": 10}
KIB = {"jobs": (40, 5), "nodes": (40, 5), "search": (40, 5)}
"""The budgets of lists, plain and compressed."""
OTHER_KIB = (60, 8)
QUESTIONS = ("restart", "drain")
"""They are neither compressed nor refreshed."""


class Answer(NamedTuple):
    """`sent` counts the bytes of headers and body."""

    milliseconds: float
    sent: int
    plain: int
    tag: str


class Reader:
    """Asks as a browser does: over loopback, with a session, and with compression."""

    def __init__(self, scene: Scene) -> None:
        self._connection = HTTPConnection("127.0.0.1", scene.served.port)
        self._connection.request("GET", f"/ui{scene.login(act=True).removeprefix(scene.home)}")
        answer = self._connection.getresponse()
        answer.read()
        cookie = answer.headers["set-cookie"].partition(";")[0]
        self._headers = {"Cookie": cookie, "Accept": "text/html", "Accept-Encoding": "gzip"}

    def get(self, path: str, tag: str = "") -> Answer:
        began = time.perf_counter()
        self._connection.request("GET", f"/ui{path}", headers={**self._headers, "If-None-Match": tag})
        answer = self._connection.getresponse()
        body = answer.read()
        took = (time.perf_counter() - began) * 1e3
        assert answer.status in (200, 304), (path, answer.status)
        head = f"HTTP/1.1 {answer.status} {answer.reason}\n{answer.headers}".replace("\n", "\r\n")
        plain = gzip.decompress(body) if answer.headers["content-encoding"] else body
        return Answer(took, len(head) + len(body), len(plain), answer.headers["etag"] or "")

    def close(self) -> None:
        self._connection.close()


def measure(nodes: int = NODES) -> Iterator[Figure]:
    for name, most in (("style.css", 16), ("live.js", 6)):
        size = (FOLDER / "static" / name).stat().st_size / 1024
        yield Figure(f"pages {name}", f"{size:.1f} KiB", f"≤ {most} KiB", size <= most)
    with a_scene(JOBS, nodes) as scene:
        with closing(Reader(scene)) as reader:
            yield Figure("pages first request", f"{reader.get('').milliseconds:.0f} ms, builds the index", "", None)
            for name in scene.pages:
                yield _page(scene, reader, name)
            yield _refresh(reader)
            for state in REFRESH_SECONDS:
                yield _open_pages(scene, reader, state)
        yield from _paints(scene)


def _page(scene: Scene, reader: Reader, name: str) -> Figure:
    """A job changes before each request, so that none is answered from the one before."""
    answers = []
    for _ in range(ROUNDS):
        scene.served.store.write(_change)
        answers.append(reader.get(scene.pages[name]))
    times = [answer.milliseconds for answer in answers]
    half, tail, plain, sent = median(times), percentile(times, 0.99), answers[-1].plain / 1024, answers[-1].sent / 1024
    most_plain, most_sent = KIB.get(name, OTHER_KIB)
    return Figure(
        f"pages {name}",
        f"p50 {half:.0f} ms, p99 {tail:.0f} ms, {plain:.0f} KiB, {sent:.1f} KiB sent",
        f"≤ 50 ms, 150 ms, {most_plain} KiB, {most_sent} KiB",
        half <= 50 and tail <= 150 and plain <= most_plain and sent <= most_sent,
    )


def _change(tx: Tx) -> None:
    resources.replace(tx, resources.get(tx, Ref("job", FAILING_JOB, "default")), annotations={"at": str(tx.now)})


def _refresh(reader: Reader) -> Figure:
    tag = reader.get("/jobs").tag
    answers = [reader.get("/jobs", tag) for _ in range(ROUNDS)]
    half, sent = median(one.milliseconds for one in answers), max(one.sent for one in answers)
    return Figure("pages no news", f"p50 {half:.1f} ms, {sent} bytes", "≤ 5 ms, 300 bytes", half <= 5 and sent <= 300)


def _open_pages(scene: Scene, reader: Reader, state: str) -> Figure:
    """Different pages, for the time after which each is made anew. This thread is the reader; all others serve."""
    live = [path for name, path in scene.pages.items() if name not in (*QUESTIONS, "log")]
    paths = [*live, *(f"/jobs?q={number}" for number in range(OPEN_PAGES - len(live)))]
    tags = {path: reader.get(path).tag for path in paths}
    began, before = time.monotonic(), time.process_time() - time.thread_time()
    for number, path in enumerate(paths * (VALID_SECONDS // REFRESH_SECONDS[state]), 1):
        tags[path] = reader.get(path, tags[path]).tag
        time.sleep(max(0.0, began + number * REFRESH_SECONDS[state] / len(paths) - time.monotonic()))
    share = (time.process_time() - time.thread_time() - before) / (time.monotonic() - began)
    return Figure(f"pages {len(paths)} {state}", f"{share:.1%} of a core", "≤ 2%", share <= 0.02)


def _paints(scene: Scene) -> Iterator[Figure]:
    with browser() as page:
        page.show(1440, 900, dark=False)
        page.visit(scene.login())
        for name in ("overview", "jobs", "fleet", "waiting"):
            times = []
            for _ in range(VISITS):
                page.visit(scene.home + scene.pages[name])
                times.append(page.until("performance.getEntriesByName('first-contentful-paint')[0]?.startTime"))
            loaded = page.evaluate("performance.getEntriesByType('resource').map(one => one.renderBlockingStatus)")
            half, requests = median(times), 1 + loaded.count("blocking")
            figure = f"p50 {half:.0f} ms, after {requests} requests"
            yield Figure(f"pages paint {name}", figure, "≤ 400 ms, 2 requests", half <= 400 and requests <= 2)
