"""A provider for a small HTTP API that creates, lists and deletes hosts. `options.url` is its address."""

import json
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from rmctl.providers import Config, Instance, Launch, Refused

# These responses promise that nothing happened. After any other error, rmctl finds out from the listing.
REFUSALS: dict[int, Any] = {400: "INVALID", 401: "CREDENTIALS", 429: "THROTTLED", 507: "NO_CAPACITY"}


def launch(config: Config, request: Launch) -> Instance:
    body = {"name": request.name, "type": request.instance_type, "labels": request.labels}
    return to_instance(call(config, "POST", "/hosts", body | {"userData": request.user_data}))


def list_instances(config: Config, region: str) -> list[Instance]:
    return [to_instance(host) for host in call(config, "GET", "/hosts")]


def terminate(config: Config, region: str, id: str, force: bool) -> None:
    try:
        call(config, "DELETE", f"/hosts/{id}")
    except HTTPError as error:
        if error.code != 404:  # a host that is already gone is a success
            raise


def console(config: Config, region: str, id: str) -> str:
    return str(call(config, "GET", f"/hosts/{id}/console")["output"])


def to_instance(host: dict[str, Any]) -> Instance:
    return Instance(host["id"], host["labels"], "running" if host["running"] else "stopped", host["type"])


def call(config: Config, method: str, path: str, body: object = None) -> Any:
    headers = {"Authorization": f"Bearer {config.credentials}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    try:
        with urlopen(Request(config.options["url"] + path, data, headers, method=method), timeout=15) as response:
            return json.load(response)
    except HTTPError as error:
        if error.code in REFUSALS:
            raise Refused(REFUSALS[error.code], error.read().decode()) from None
        raise
