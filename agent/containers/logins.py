"""The login for a registry: the job's own, or the one in the Docker configuration of the agent's user."""

from __future__ import annotations

import base64
import json
import os
import re
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rmctl.resources.records.images import HUB, registry_of

HUB_LOGIN = "https://index.docker.io/v1/"
HELPER_TIMEOUT_SECONDS = 30.0
HELPER_NAME = re.compile(r"[\w.+-]+")
NOT_FOUND = b"credentials not found in native keychain"
"""The protocol's response for a registry without a login."""
IDENTITY_TOKEN_USER = "<token>"  # noqa: S105 (a marker)


class Login(NamedTuple):
    header: str = ""
    """The value of `X-Registry-Auth`; empty for an anonymous pull."""
    problem: str = ""
    """Why a credential helper returned no login. It matters only if the registry then denies access."""


class HelperFailed(Exception):
    """The message never quotes the helper's output, which may contain a secret."""


def find_login(reference: str, environment: Mapping[str, str], given: str = "") -> Login:
    """Tries `given` (USER:PASSWORD), the registry's credential helper, then `auths`. Blocks while a helper runs.

    Podman finds its own logins, and needs none from here.
    """
    registry = registry_of(reference)
    if given:
        return Login(_header(registry, _basic(given)))
    config = _read_config(environment)
    server = HUB_LOGIN if registry in HUB else registry
    own_helper = _lookup(config, "credHelpers", server)
    helper = _lookup(config, "credsStore") if own_helper is None else own_helper
    problem = ""
    if helper:
        try:
            if (credentials := _ask_helper(helper, server, environment)) is not None:
                return Login(_header(registry, credentials))
            if own_helper:  # a general store lacks most registries, but this helper was configured for this one
                problem = f"docker-credential-{helper} has no login for it; {_advice(helper, server)}"
        except HelperFailed as failure:
            problem = str(failure)
    try:
        stored = base64.b64decode(_lookup(config, "auths", server, "auth") or "").decode()
    except ValueError:
        stored = ""
    return Login(_header(registry, _basic(stored)) if stored else "", problem)


def _read_config(environment: Mapping[str, str]) -> object:
    directory = environment.get("DOCKER_CONFIG") or Path(environment.get("HOME", "/"), ".docker")
    try:
        return json.loads(Path(directory, "config.json").read_bytes())
    except (OSError, ValueError):
        return None


def _lookup(document: Any, *path: str) -> str | None:
    for key in path:
        document = document.get(key) if isinstance(document, dict) else None
    return document if isinstance(document, str) else None


def _ask_helper(helper: str, server: str, environment: Mapping[str, str]) -> dict[str, str] | None:
    """None if the helper has no login for the server. Raises HelperFailed."""
    if not HELPER_NAME.fullmatch(helper):
        raise HelperFailed(f"{json.dumps(helper)} in config.json is not the name of a credential helper")
    program = f"docker-credential-{helper}"
    try:
        status, output = _run(program, server, environment)
    except FileNotFoundError:
        raise HelperFailed(f"{program} is not on the agent's PATH; install it on the node") from None
    except OSError as error:
        raise HelperFailed(f"{program} cannot be run: {error.strerror}") from None
    except subprocess.TimeoutExpired:
        raise HelperFailed(
            f"{program} timed out after {HELPER_TIMEOUT_SECONDS:g}s; {_advice(helper, server)}"
        ) from None
    if status != 0:
        if output.strip() == NOT_FOUND:
            return None
        raise HelperFailed(f"{program} exited with status {status}; {_advice(helper, server)}")
    try:
        response = json.loads(output)
    except ValueError:
        response = None
    user, secret = _lookup(response, "Username"), _lookup(response, "Secret")
    if user is None or secret is None:
        raise HelperFailed(f"{program} did not print JSON with Username and Secret; {_advice(helper, server)}")
    if not secret:
        return None
    return {"identitytoken": secret} if user == IDENTITY_TOKEN_USER else {"username": user, "password": secret}


def _run(program: str, server: str, environment: Mapping[str, str]) -> tuple[int, bytes]:
    """The exit status and output. A timeout kills the helper's children too, since helpers are often scripts."""
    with subprocess.Popen(
        [program, "get"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=environment,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate(server.encode(), HELPER_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            raise
    return process.returncode, output


def _advice(helper: str, server: str) -> str:
    return f"to see why, run `echo {server} | docker-credential-{helper} get` on the node, as the agent's user"


def _basic(text: str) -> dict[str, str]:
    user, _, password = text.partition(":")
    return {"username": user, "password": password}


def _header(registry: str, credentials: Mapping[str, str]) -> str:
    return base64.urlsafe_b64encode(json.dumps({**credentials, "serveraddress": registry}).encode()).decode()
