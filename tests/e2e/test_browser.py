"""The web UI in a real browser via `rmctl open`: pages render in both themes without console errors."""

from __future__ import annotations

import re
import subprocess
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e.test_kubectl import a_bundle
from tests.support.browser import browser
from tests.support.fleet import Fleet, a_fleet

pytestmark = pytest.mark.needs("chromium")
SIZE = (1000, 800)
BROWSER = (
    "chromium", "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run",
    "--disable-background-networking", "--disable-component-update", "--disable-sync", "--hide-scrollbars",
    "--enable-logging=stderr",
)  # fmt: skip
LIGHT, DARK = 1, 0
TWO_REFRESHES = 5000


class PageLoad(NamedTuple):
    """`console_messages` holds the browser's console messages."""

    text: str
    console_messages: list[str]


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    import json

    with a_fleet() as instance:
        instance.server()
        instance.agent("node-w", "--capacity", "4", "--address", "127.0.0.1")
        document = a_bundle("seen")
        document["spec"]["jobs"][0]["command"] = ["sh", "-c", "echo it runs; exec sleep 100000"]
        bundle = instance.rmctl("apply", "-f", "-", "--wait", "--timeout", "60s", stdin=json.dumps(document))
        assert bundle.code == 0, bundle.err
        yield instance


def browse(address: str, *flags: str) -> PageLoad:
    """Load a page with a fresh browser profile."""
    with tempfile.TemporaryDirectory(prefix="rmctl-browser-") as profile:
        result = subprocess.run(
            [*BROWSER, f"--user-data-dir={profile}", *flags, address], capture_output=True, text=True, check=False
        )
    assert result.returncode == 0, result.stderr
    return PageLoad(result.stdout, [line for line in result.stderr.splitlines() if "CONSOLE" in line])


class Picture(NamedTuple):
    """`corner` is the first pixel. `inked` is the fraction of bytes that differ from their neighbours."""

    size: tuple[int, int]
    corner: tuple[int, int, int]
    inked: float


def picture(path: Path) -> Picture:
    """Decode just enough of a PNG for these tests. No row filter alters the first pixel."""
    data = path.read_bytes()
    assert data.startswith(b"\x89PNG\r\n\x1a\n")
    offset, compressed = 8, b""
    while offset < len(data):
        length, name = int.from_bytes(data[offset : offset + 4], "big"), data[offset + 4 : offset + 8]
        body = data[offset + 8 : offset + 8 + length]
        if name == b"IHDR":
            size = (int.from_bytes(body[:4], "big"), int.from_bytes(body[4:8], "big"))
            assert (body[8], body[9] in (2, 6), body[12]) == (8, True, 0)
        compressed += body if name == b"IDAT" else b""
        offset += 12 + length
    raw = zlib.decompress(compressed)
    return Picture(size, (raw[1], raw[2], raw[3]), 1 - raw.count(0) / len(raw))


@pytest.mark.parametrize(("scheme", "top"), [(LIGHT, (255, 255, 255)), (DARK, (28, 32, 36))])
def test_the_overview_renders_in_light_and_dark_themes(fleet, tmp_path, scheme, top):
    shot = tmp_path / "overview.png"
    flags = (
        f"--screenshot={shot}",
        f"--window-size={SIZE[0]},{SIZE[1]}",
        f"--blink-settings=preferredColorScheme={scheme}",
    )
    with fleet.opened() as address:
        assert browse(address, *flags).console_messages == []
    screenshot = picture(shot)
    assert (screenshot.size, screenshot.corner, screenshot.inked > 0.01) == (SIZE, top, True)


def test_the_page_auto_refreshes_without_csp_violations(fleet):
    with fleet.opened() as address:
        page = browse(address, "--dump-dom", f"--virtual-time-budget={TWO_REFRESHES}")
    assert page.console_messages == []
    assert ("Everything is healthy: 1 job is running on 1 node." in page.text, "not connected" in page.text) == (
        True,
        False,
    )
    assert "live, " in page.text


def test_a_log_is_followed_through_the_proxy(fleet):
    """Lines arrive in chunks while the response is still streaming."""
    with fleet.opened("job/seen/primary/web") as address, browser() as page:
        page.visit(address)
        page.click('a[href$="/log"]')
        page.until("document.querySelector('.log pre').textContent.includes('it runs')")
        page.evaluate("document.querySelector('[name=timestamps]').click()")
        page.click(".find button")
        assert re.fullmatch(r"[-\d]{10}T[:\d]{8}Z it runs\n", page.text(".log pre"))
        assert "timestamps=1" in page.evaluate("document.querySelector('.log').dataset.follow")
        assert page.console_errors == []


def test_actions_go_through_the_proxy(fleet):
    with fleet.opened("job/seen/primary/web", "--act") as address, browser() as page:
        page.visit(address)
        page.click('a[href$="/restart"]')
        page.click("form.ask button")
        assert "is being restarted" in page.evaluate("document.querySelector('.done').textContent")


def test_a_resource_page_opens_by_name(fleet):
    with fleet.opened("job/seen/primary/web") as address:
        page = browse(address, "--dump-dom")
    assert page.console_messages == []
    assert "<h1>job/seen/primary/web</h1>" in page.text
    assert "job/seen/primary/web is running on node-w" in page.text


def test_the_moves_page_auto_refreshes(fleet):
    with fleet.opened() as address:
        page = browse(address.replace("/ui?", "/ui/moves?"), "--dump-dom", f"--virtual-time-budget={TWO_REFRESHES}")
    assert page.console_messages == []
    assert ("No jobs are moving." in page.text, "not connected" in page.text) == (True, False)


def test_a_csp_violation_appears_in_the_console(tmp_path):
    """A control for the other tests: a page that violates its own policy does produce a console message."""
    page = tmp_path / "page.html"
    policy = "<meta http-equiv=Content-Security-Policy content=\"default-src 'none'\">"
    page.write_text(f"<!doctype html>{policy}<script>1</script>")
    assert browse(page.as_uri(), "--dump-dom").console_messages
