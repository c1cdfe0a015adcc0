"""The process that makes one call to a provider file. It reads the request from its socket, and sends one response."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from rmctl.controllers.definitions.ipc.child import connect_to_parent
from rmctl.controllers.providers.machines.provider_api import Config, Instance, Launch, Refused
from rmctl.resources.installation import REQUIREMENTS

MODULE_NAME = "rmctl_provider"
"""The file's own name could shadow the package that it imports."""
REQUIRED_FUNCTIONS = ("launch", "list_instances", "terminate")
MAX_BILLING_PERIOD_SECONDS = 31 * 86_400


def main() -> None:
    connection, (path, seconds) = connect_to_parent(sys.argv[1:])
    with connection.makefile("rb") as reader:
        request = json.loads(reader.readline())
    threading.Thread(target=_die_with_parent, args=(connection, float(seconds)), daemon=True).start()
    connection.sendall(json.dumps(_respond(Path(path), request)).encode() + b"\n")


def _die_with_parent(connection: socket.socket, seconds: float) -> None:
    """A call that outlived its server could launch an instance after the next server has stopped looking for it."""
    connection.settimeout(seconds)
    with suppress(OSError):
        connection.recv(1)
    os.killpg(0, signal.SIGKILL)


def _respond(path: Path, request: Mapping[str, Any]) -> dict[str, Any]:
    try:
        module = _load(path)
    except ModuleNotFoundError as error:
        hint = f"install it beside rmctl; `rmctl setup` installs the packages that the host's {REQUIREMENTS} lists"
        return {"code": "INVALID", "error": f"cannot load {path.name}: {_describe(error, path)}; {hint}"}
    except BaseException as error:  # noqa: BLE001 - the file may raise anything, including SystemExit
        return {"code": "INVALID", "error": f"cannot load {path.name}: {_describe(error, path)}"}
    try:
        return {"result": _call(module, Config(**request["config"]), request["function"], *request["arguments"])}
    except Refused as refused:
        return {"code": refused.code, "error": str(refused)}
    except BaseException as error:  # noqa: BLE001
        return {"code": "UNKNOWN", "error": f"{request['function']} raised {_describe(error, path)}"}


def _load(path: Path) -> ModuleType:
    module = sys.modules[MODULE_NAME] = ModuleType(MODULE_NAME)
    module.__file__ = str(path)
    # A cached .pyc would hide an edit that keeps the file's size within the same second.
    exec(compile(path.read_bytes(), path, "exec", dont_inherit=True), vars(module))  # noqa: S102
    for name in REQUIRED_FUNCTIONS:
        if not callable(getattr(module, name, None)):
            raise TypeError(f"it does not define {name}()")
    period = vars(module).setdefault("BILLING_PERIOD_SECONDS", 0)
    if type(period) is not int or not 0 <= period <= MAX_BILLING_PERIOD_SECONDS:
        raise ValueError(
            f"BILLING_PERIOD_SECONDS must be an integer from 0 to {MAX_BILLING_PERIOD_SECONDS}, got {period!r}"
        )
    return module


def _call(module: ModuleType, config: Config, function: str, *arguments: Any) -> Any:
    match function:
        case "launch":
            (fields,) = arguments
            request = Launch(**{**fields, "security_groups": tuple(fields["security_groups"])})
            return _encode(module.launch(config, request))
        case "list_instances":
            return [_encode(instance) for instance in module.list_instances(config, *arguments)]
        case "terminate":
            if (result := module.terminate(config, *arguments)) is not None:  # such as False, or a coroutine
                raise TypeError(f"expected no return value, got {type(result).__name__}; raise if the call fails")
        case "billing_period":
            return module.BILLING_PERIOD_SECONDS
        case "console" if hasattr(module, "console"):
            return str(module.console(config, *arguments) or "")
    return ""


def _encode(instance: object) -> dict[str, Any]:
    if not isinstance(instance, Instance):
        raise TypeError(f"expected an Instance as the result, got {type(instance).__name__}")
    return {
        "id": str(instance.id),
        "labels": {str(key): str(value) for key, value in instance.labels.items()},
        "state": instance.state,
        "instance_type": str(instance.instance_type or ""),
        "zone": str(instance.zone or ""),
    }


def _describe(error: BaseException, path: Path) -> str:
    lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(path)]
    return f"{type(error).__name__}: {error}" + (f" ({path.name}, line {lines[-1]})" if lines else "")


if __name__ == "__main__":
    main()
