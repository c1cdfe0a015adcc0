"""Regenerates the README's screenshot of the demo's overview. Run it with `./dev update screenshot`; needs Chromium."""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.browser import browser
from tests.support.demo import a_demo

TARGET = Path(__file__).resolve().parents[1] / "images" / "overview.png"
WIDTH, HEIGHT = 1200, 980


def main() -> None:
    with a_demo() as demo, browser() as page:
        (url,) = re.findall(r"http://\S+/ui\?token=\S+", demo.banner)
        page.show(WIDTH, HEIGHT, dark=False)
        page.visit(url)
        page.until("!document.querySelector('.level:empty')")  # every agent has sent a sample
        page.until_text("#live", "live")
        page.evaluate("document.documentElement.style.scrollbarGutter = 'auto'")
        page.screenshot(TARGET, whole=False)
    print(f"wrote {TARGET.name}, {TARGET.stat().st_size // 1024} KiB")


if __name__ == "__main__":
    main()
