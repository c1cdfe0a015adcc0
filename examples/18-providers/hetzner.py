"""A provider for Hetzner Cloud. It has been tested only against a mock, never against the real service.

The region is a location such as fsn1. A tier's subnet is the ID of a network, and its security groups are the IDs of
firewalls. Set the option `sshKeys`, or Hetzner sends a root password by e-mail for every server.
"""

from typing import Any

from hcloud import APIException, Client
from hcloud.firewalls import Firewall
from hcloud.images import Image
from hcloud.locations import Location
from hcloud.networks import Network
from hcloud.server_types import ServerType
from hcloud.servers import Server
from hcloud.ssh_keys import SSHKey

from rmctl.providers import Config, Instance, Launch, Refused

BILLING_PERIOD_SECONDS = 3600  # a started hour is billed in full

# uniqueness_error is left out: hcloud repeats a request that has timed out, so the first one may have succeeded.
REFUSALS: dict[Any, Any] = {
    **dict.fromkeys(("resource_unavailable", "placement_error", "maintenance"), "NO_CAPACITY"),
    **dict.fromkeys(("unauthorized", "forbidden", "token_readonly"), "CREDENTIALS"),
    **dict.fromkeys(("invalid_input", "not_found", "protected"), "INVALID"),
    "resource_limit_exceeded": "QUOTA",
    "rate_limit_exceeded": "THROTTLED",
}


def call(config: Config, method: str, *arguments: Any, **keywords: Any) -> Any:
    client = Client(config.credentials, config.options.get("endpoint", "https://api.hetzner.cloud/v1"))
    try:
        return getattr(client.servers, method)(*arguments, **keywords)
    except APIException as error:
        if (method, error.code) == ("delete", "not_found"):
            return None
        if error.code in REFUSALS:
            raise Refused(REFUSALS[error.code], str(error)) from None
        raise


def instance_of(server: Any) -> Instance:
    state: Any = "stopped" if server.status == "off" else "running"
    return Instance(server.id, server.labels, state, server.server_type.name, server.location.name)


def launch(config: Config, request: Launch) -> Instance:
    if request.spot or request.disk_gib or request.zone not in (None, request.region):
        raise Refused("INVALID", "Hetzner has no spot instances, disk sizes or zones; use one tier per location")
    response = call(
        config,
        "create",
        name=request.name,
        server_type=ServerType(name=request.instance_type),
        image=Image(name=request.image),
        location=Location(name=request.region),
        user_data=request.user_data,
        labels=request.labels,
        networks=[Network(id=int(request.subnet))] if request.subnet else None,
        firewalls=[Firewall(id=int(firewall)) for firewall in request.security_groups],
        ssh_keys=[SSHKey(name=name) for name in config.options.get("sshKeys", [])],
    )
    return instance_of(response.server)


def list_instances(config: Config, region: str) -> list[Instance]:
    servers = call(config, "get_all", label_selector="rmctl-fleet")
    return [instance_of(server) for server in servers if server.location.name == region]


def terminate(config: Config, region: str, id: str, force: bool) -> None:
    call(config, "delete", Server(id=int(id)))
