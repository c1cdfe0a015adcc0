"""Measures the web UI on a large fleet: page latency and size, first paint in Chromium, and the cost of open pages."""

from __future__ import annotations

import gzip
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from statistics import median
from typing import NamedTuple

from benchmarks.results import BenchmarkResult, percentile
from rmctl.api.http.pages.etag_cache import CACHE_TTL_SECONDS
from rmctl.api.http.pages.render import DIRECTORY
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
"""Size budgets for list pages, as (uncompressed, compressed)."""
OTHER_KIB = (60, 8)
CONFIRMATION_PAGES = ("restart", "drain")
"""Confirmation pages, which are neither compressed nor refreshed."""


class Response(NamedTuple):
    """`sent` is the size on the wire in bytes, including headers."""

    milliseconds: float
    sent: int
    plain: int
    tag: str


class PageReader:
    """An HTTP client that behaves like a browser: it uses loopback, a session cookie and compression."""

    def __init__(self, scene: Scene) -> None:
        self._connection = HTTPConnection("127.0.0.1", scene.served.port)
        self._connection.request("GET", f"/ui{scene.login(act=True).removeprefix(scene.home)}")
        response = self._connection.getresponse()
        response.read()
        cookie = response.headers["set-cookie"].partition(";")[0]
        self._headers = {"Cookie": cookie, "Accept": "text/html", "Accept-Encoding": "gzip"}

    def get(self, path: str, tag: str = "") -> Response:
        began = time.perf_counter()
        self._connection.request("GET", f"/ui{path}", headers={**self._headers, "If-None-Match": tag})
        response = self._connection.getresponse()
        body = response.read()
        elapsed_ms = (time.perf_counter() - began) * 1e3
        assert response.status in (200, 304), (path, response.status)
        head = f"HTTP/1.1 {response.status} {response.reason}\n{response.headers}".replace("\n", "\r\n")
        plain = gzip.decompress(body) if response.headers["content-encoding"] else body
        return Response(elapsed_ms, len(head) + len(body), len(plain), response.headers["etag"] or "")

    def close(self) -> None:
        self._connection.close()


def measure(nodes: int = NODES) -> Iterator[BenchmarkResult]:
    for name, max_kib in (("style.css", 16), ("detail.css", 6), ("live.js", 6)):
        size = (DIRECTORY / "static" / name).stat().st_size / 1024
        yield BenchmarkResult(f"pages {name}", f"{size:.1f} KiB", f"≤ {max_kib} KiB", size <= max_kib)
    with a_scene(JOBS, nodes) as scene:
        with closing(PageReader(scene)) as reader:
            yield BenchmarkResult("pages first request", f"{reader.get('').milliseconds:.0f} ms, builds the index")
            for name in scene.pages:
                yield _page(scene, reader, name)
            yield _refresh(reader)
            for state in REFRESH_SECONDS:
                yield _open_pages(scene, reader, state)
        yield from _paints(scene)


def _page(scene: Scene, reader: PageReader, name: str) -> BenchmarkResult:
    """Time one page. A job is updated before each request, so that no response comes from the cache."""
    responses = []
    for _ in range(ROUNDS):
        scene.served.store.write(_change)
        responses.append(reader.get(scene.pages[name]))
    times = [response.milliseconds for response in responses]
    p50, p99, plain, sent = (
        median(times),
        percentile(times, 0.99),
        responses[-1].plain / 1024,
        responses[-1].sent / 1024,
    )
    max_plain, max_sent = KIB.get(name, OTHER_KIB)
    return BenchmarkResult(
        f"pages {name}",
        f"p50 {p50:.0f} ms, p99 {p99:.0f} ms, {plain:.0f} KiB, {sent:.1f} KiB sent",
        f"≤ 50 ms, 150 ms, {max_plain} KiB, {max_sent} KiB",
        p50 <= 50 and p99 <= 150 and plain <= max_plain and sent <= max_sent,
    )


def _change(tx: Tx) -> None:
    resources.replace(tx, resources.get(tx, Ref("job", FAILING_JOB, "default")), annotations={"at": str(tx.now)})


def _refresh(reader: PageReader) -> BenchmarkResult:
    tag = reader.get("/jobs").tag
    responses = [reader.get("/jobs", tag) for _ in range(ROUNDS)]
    p50, sent = median(response.milliseconds for response in responses), max(response.sent for response in responses)
    return BenchmarkResult(
        "pages not modified", f"p50 {p50:.1f} ms, {sent} bytes", "≤ 5 ms, 300 bytes", p50 <= 5 and sent <= 300
    )


def _open_pages(scene: Scene, reader: PageReader, state: str) -> BenchmarkResult:
    """Poll distinct pages for one cache lifetime. This thread is the client; all other threads count as the server."""
    live = [path for name, path in scene.pages.items() if name not in (*CONFIRMATION_PAGES, "log")]
    paths = [*live, *(f"/jobs?q={number}" for number in range(OPEN_PAGES - len(live)))]
    tags = {path: reader.get(path).tag for path in paths}
    began, before = time.monotonic(), time.process_time() - time.thread_time()
    for number, path in enumerate(paths * (CACHE_TTL_SECONDS // REFRESH_SECONDS[state]), 1):
        tags[path] = reader.get(path, tags[path]).tag
        time.sleep(max(0.0, began + number * REFRESH_SECONDS[state] / len(paths) - time.monotonic()))
    share = (time.process_time() - time.thread_time() - before) / (time.monotonic() - began)
    return BenchmarkResult(f"pages {len(paths)} {state}", f"{share:.1%} of a core", "≤ 2%", share <= 0.02)


def _paints(scene: Scene) -> Iterator[BenchmarkResult]:
    with browser() as page:
        page.show(1440, 900, dark=False)
        page.visit(scene.login())
        for name in ("overview", "jobs", "fleet", "waiting"):
            times = []
            for _ in range(VISITS):
                page.visit(scene.home + scene.pages[name])
                times.append(page.until("performance.getEntriesByName('first-contentful-paint')[0]?.startTime"))
            loaded = page.evaluate("performance.getEntriesByType('resource').map(one => one.renderBlockingStatus)")
            p50, requests = median(times), 1 + loaded.count("blocking")
            text = f"p50 {p50:.0f} ms, after {requests} requests"
            yield BenchmarkResult(f"pages paint {name}", text, "≤ 400 ms, 2 requests", p50 <= 400 and requests <= 2)
