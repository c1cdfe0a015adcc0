"""The pages in a real browser, over `rmctl open`: they draw themselves, light and dark, and nothing is refused."""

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


class Seen(NamedTuple):
    """`complaints` are what the browser's console says."""

    text: str
    complaints: list[str]


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    import json

    with a_fleet() as found:
        found.server()
        found.agent("node-w", "--capacity", "4", "--address", "127.0.0.1")
        document = a_bundle("seen")
        document["spec"]["jobs"][0]["command"] = ["sh", "-c", "echo it runs; exec sleep 100000"]
        bundle = found.rmctl("apply", "-f", "-", "--wait", "--timeout", "60s", stdin=json.dumps(document))
        assert bundle.code == 0, bundle.err
        yield found


def browse(address: str, *flags: str) -> Seen:
    """One visit with a profile of its own."""
    with tempfile.TemporaryDirectory(prefix="rmctl-browser-") as profile:
        ran = subprocess.run(
            [*BROWSER, f"--user-data-dir={profile}", *flags, address], capture_output=True, text=True, check=False
        )
    assert ran.returncode == 0, ran.stderr
    return Seen(ran.stdout, [line for line in ran.stderr.splitlines() if "CONSOLE" in line])


class Picture(NamedTuple):
    """`corner` is the first pixel; `inked` the share of bytes that differ from their neighbours."""

    size: tuple[int, int]
    corner: tuple[int, int, int]
    inked: float


def picture(path: Path) -> Picture:
    """Reads as much of a PNG as the tests look at: every row's filter leaves the first pixel as it is."""
    data = path.read_bytes()
    assert data.startswith(b"\x89PNG\r\n\x1a\n")
    at, packed = 8, b""
    while at < len(data):
        length, name = int.from_bytes(data[at : at + 4], "big"), data[at + 4 : at + 8]
        body = data[at + 8 : at + 8 + length]
        if name == b"IHDR":
            size = (int.from_bytes(body[:4], "big"), int.from_bytes(body[4:8], "big"))
            assert (body[8], body[9] in (2, 6), body[12]) == (8, True, 0)
        packed += body if name == b"IDAT" else b""
        at += 12 + length
    raw = zlib.decompress(packed)
    return Picture(size, (raw[1], raw[2], raw[3]), 1 - raw.count(0) / len(raw))


@pytest.mark.parametrize(("scheme", "top"), [(LIGHT, (255, 255, 255)), (DARK, (28, 32, 36))])
def test_the_overview_is_drawn_in_light_and_in_dark(fleet, tmp_path, scheme, top):
    shot = tmp_path / "overview.png"
    flags = (
        f"--screenshot={shot}",
        f"--window-size={SIZE[0]},{SIZE[1]}",
        f"--blink-settings=preferredColorScheme={scheme}",
    )
    with fleet.opened() as address:
        assert browse(address, *flags).complaints == []
    drawn = picture(shot)
    assert (drawn.size, drawn.corner, drawn.inked > 0.01) == (SIZE, top, True)


def test_the_page_refreshes_itself_and_its_policy_stops_nothing_of_its_own(fleet):
    with fleet.opened() as address:
        seen = browse(address, "--dump-dom", f"--virtual-time-budget={TWO_REFRESHES}")
    assert seen.complaints == []
    assert ("All is well: 1 job runs on 1 node." in seen.text, "not connected" in seen.text) == (True, False)
    assert "live, " in seen.text


def test_a_log_is_followed_through_the_proxy(fleet):
    """Its lines come in parts, while the answer goes on."""
    with fleet.opened("job/seen/primary/web") as address, browser() as page:
        page.visit(address)
        page.click('a[href$="/log"]')
        page.until("document.querySelector('.log pre').textContent.includes('it runs')")
        page.evaluate("document.querySelector('[name=timestamps]').click()")
        page.click(".find button")
        assert re.fullmatch(r"[-\d]{10}T[:\d]{8}Z it runs\n", page.text(".log pre"))
        assert "timestamps=1" in page.evaluate("document.querySelector('.log').dataset.follow")
        assert page.complaints == []


def test_actions_go_through_the_proxy(fleet):
    with fleet.opened("job/seen/primary/web", "--act") as address, browser() as page:
        page.visit(address)
        page.click('a[href$="/restart"]')
        page.click("form.ask button")
        assert "is being restarted" in page.evaluate("document.querySelector('.done').textContent")


def test_a_page_of_a_resource_opens_by_its_name(fleet):
    with fleet.opened("job/seen/primary/web") as address:
        seen = browse(address, "--dump-dom")
    assert seen.complaints == []
    assert "<h1>job/seen/primary/web</h1>" in seen.text
    assert "job/seen/primary/web runs on node-w" in seen.text


def test_the_page_of_moves_refreshes_itself_too(fleet):
    with fleet.opened() as address:
        seen = browse(address.replace("/ui?", "/ui/moves?"), "--dump-dom", f"--virtual-time-budget={TWO_REFRESHES}")
    assert seen.complaints == []
    assert ("No job is moving." in seen.text, "not connected" in seen.text) == (True, False)


def test_the_console_would_have_told(tmp_path):
    """The proof that silence means something: a page that breaks its own policy is heard."""
    page = tmp_path / "page.html"
    policy = "<meta http-equiv=Content-Security-Policy content=\"default-src 'none'\">"
    page.write_text(f"<!doctype html>{policy}<script>1</script>")
    assert browse(page.as_uri(), "--dump-dom").complaints
