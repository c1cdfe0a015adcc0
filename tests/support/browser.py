"""Chromium without a window, driven over a pipe by its own protocol: visits, keys, clicks and pictures."""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

FLAGS = (
    "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars",
    "--disable-background-networking", "--disable-component-update", "--disable-sync", "--remote-debugging-pipe",
)  # fmt: skip
START = (
    "import os, sys; os.dup2(int(sys.argv[1]), 3); os.dup2(int(sys.argv[2]), 4); os.execvp(sys.argv[3], sys.argv[3:])"
)
"""The browser reads commands from descriptor 3 and writes answers to 4."""
KEYS = {"Tab": 9, "Enter": 13, "/": 191}


class BrowserError(Exception):
    """The browser refused a command, or a script failed."""


class Browser:
    """One page of a browser. `complaints` are errors of its console."""

    def __init__(self, commands: int, answers: int) -> None:
        self._commands = commands
        self._answers = os.fdopen(answers, "rb", buffering=0)
        self._rest = b""
        self._last = 0
        self._session = ""
        self.complaints: list[str] = []
        self._loaded = 0
        target = self._call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self._call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self._call(f"{domain}.enable")
        self._call("Emulation.setFocusEmulationEnabled", enabled=True)

    def close(self) -> None:
        self._answers.close()
        os.close(self._commands)

    def visit(self, address: str) -> None:
        """Returns when the page is loaded."""
        before = self._loaded
        self._call("Page.navigate", url=address)
        self.until_loaded(before)

    def until_loaded(self, before: int) -> None:
        while self._loaded == before:
            self._read()

    def evaluate(self, script: str) -> Any:
        """The value of a script, which may be a promise. Raises BrowserError."""
        found = self._call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in found:
            raise BrowserError(found["exceptionDetails"])
        return found["result"].get("value")

    def until(self, script: str) -> Any:
        """Waits in the page until the value of a script is true."""
        loop = f"for (;;) {{ const is = {script}; if (is) return is; await new Promise(go => setTimeout(go, 50)); }}"
        return self.evaluate(f"(async () => {{ {loop} }})()")

    def text(self, selector: str) -> str:
        return str(self.evaluate(f"document.querySelector({json.dumps(selector)}).textContent"))

    def until_text(self, selector: str, part: str) -> None:
        self.until(f"document.querySelector({json.dumps(selector)}).textContent.includes({json.dumps(part)})")

    def names_of(self, role: str) -> list[str]:
        """The names that a screen reader gets for the elements of a role."""
        found = self._call("Accessibility.getFullAXTree")["nodes"]
        return [one["name"]["value"].strip() for one in found if not one["ignored"] and one["role"]["value"] == role]

    def click(self, selector: str) -> None:
        """Clicks a link or button, and waits for the page that follows."""
        before = self._loaded
        self.evaluate(f"document.querySelector({json.dumps(selector)}).click()")
        self.until_loaded(before)

    def fill(self, selector: str, text: str) -> None:
        self.evaluate(f"document.querySelector({json.dumps(selector)}).focus()")
        self._call("Input.insertText", text=text)

    def press(self, key: str, *, loads: bool = False) -> None:
        """With `loads`, waits for the page that follows."""
        code, before = KEYS[key], self._loaded
        text = {"Enter": "\r", "Tab": ""}.get(key, key)
        values = {"key": key, "code": key, "windowsVirtualKeyCode": code, **({"text": text} if text else {})}
        self._call("Input.dispatchKeyEvent", type="keyDown" if text else "rawKeyDown", **values)
        self._call("Input.dispatchKeyEvent", type="keyUp", key=key, code=key, windowsVirtualKeyCode=code)
        if loads:
            self.until_loaded(before)

    def show(self, width: int, height: int, *, dark: bool) -> None:
        """The size of the window, and the theme that the reader prefers."""
        narrow = width < 800
        self._call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=narrow)
        feature = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self._call("Emulation.setEmulatedMedia", features=[feature])

    def allow_scripts(self, *, allowed: bool) -> None:
        self._call("Emulation.setScriptExecutionDisabled", value=not allowed)

    def picture(self, path: Path, *, whole: bool = True) -> None:
        found = self._call("Page.captureScreenshot", format="png", captureBeyondViewport=whole)
        path.write_bytes(base64.b64decode(found["data"]))

    def _call(self, method: str, **values: Any) -> Any:
        self._last += 1
        message: dict[str, Any] = {"id": self._last, "method": method, "params": values}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._commands, json.dumps(message).encode() + b"\0")
        while True:
            found = self._read()
            if found.get("id") == self._last:
                if "error" in found:
                    raise BrowserError(found["error"])
                return found["result"]

    def _read(self) -> dict[str, Any]:
        while b"\0" not in self._rest:
            part = self._answers.read(1 << 20)
            if not part:
                raise BrowserError("the browser has ended")
            self._rest += part
        text, _, self._rest = self._rest.partition(b"\0")
        found: dict[str, Any] = json.loads(text)
        self._note(found.get("method"), found.get("params") or {})
        return found

    def _note(self, event: str | None, values: dict[str, Any]) -> None:
        match event:
            case "Page.loadEventFired":
                self._loaded += 1
            case "Runtime.exceptionThrown":
                self.complaints.append(str(values["exceptionDetails"]))
            case "Log.entryAdded" if values["entry"]["level"] in ("error", "warning"):
                self.complaints.append(f"{values['entry']['text']} {values['entry'].get('url', '')}")


@contextmanager
def browser() -> Iterator[Browser]:
    """A browser with a profile of its own."""
    with tempfile.TemporaryDirectory(prefix="rmctl-browser-", ignore_cleanup_errors=True) as profile:
        commands, answers = os.pipe(), os.pipe()

        line = [sys.executable, "-c", START, str(commands[0]), str(answers[1]), "chromium", *FLAGS]
        line += [f"--user-data-dir={profile}", "about:blank"]
        with subprocess.Popen(
            line, pass_fds=(commands[0], answers[1]), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as process:
            os.close(commands[0])
            os.close(answers[1])
            made = Browser(commands[1], answers[0])
            try:
                yield made
            finally:
                made.close()
                process.terminate()
                process.wait()
