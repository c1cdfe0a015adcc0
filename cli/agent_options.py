"""Validation of the `rmctl agent` options, shared with `rmctl node join`, which prints an agent command line."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Iterable

from rmctl.agent.containers.addresses import DEFAULT_RANGE, SUBNET_PREFIX
from rmctl.agent.hardware.local_device import BadDevicePath, MissingDevicePath, resolve_node
from rmctl.cli.errors import UsageError
from rmctl.resources.counted import check_counted
from rmctl.resources.labels import SYSTEM, pair_problem
from rmctl.resources.names import MAX_SUBDOMAIN, capability_problem
from rmctl.resources.records.permissions import EDGE, check_permission

MAX_VCPU = 100_000
RANGE_PREFIXES = range(8, SUBNET_PREFIX + 1)
SPECIAL_RANGES = tuple(map(ipaddress.IPv4Network, ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3")))
HOST = re.compile(r"\w([-\w]*\w)?(\.\w([-\w]*\w)?)*\.?", re.ASCII)


def check_capacity(text: str) -> str:
    try:
        valid = 0 < float(text) <= MAX_VCPU
    except ValueError:
        valid = False
    if not valid:
        raise UsageError(f"--cpu {text}: must be greater than 0 and at most {MAX_VCPU}")
    return text


def check_address(text: str) -> str:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        numeric = text.rstrip(".").rpartition(".")[2].isdecimal()  # a mistyped IP address, such as 10.0.0.300
        if numeric or len(text) > MAX_SUBDOMAIN or not HOST.fullmatch(text):
            raise UsageError(f'--address "{text}": expected an IP address or a host name') from None
    return text


def parse_network_range(text: str) -> ipaddress.IPv4Network:
    try:
        network = ipaddress.IPv4Network(text)
    except ValueError:
        network = None
    if network is None or network.prefixlen not in RANGE_PREFIXES or any(map(network.overlaps, SPECIAL_RANGES)):
        raise UsageError(
            f'--network-range "{text}": expected an IPv4 unicast network from /{RANGE_PREFIXES[0]} to '
            f"/{RANGE_PREFIXES[-1]}, such as {DEFAULT_RANGE}"
        )
    return network


def check_capability(text: str) -> str:
    problem = capability_problem(text)
    if problem is not None:
        raise UsageError(f'--capability "{text}": {problem}')
    return text


def parse_resources(texts: Iterable[str]) -> dict[str, int]:
    amounts: dict[str, int] = {}
    for text in texts:
        name, _, amount = text.partition("=")
        if not re.fullmatch(r"[0-9]{1,20}", amount):
            raise UsageError(f'--resource "{text}": expected NAME=AMOUNT with a whole number, such as nvenc-sessions=8')
        if name in amounts:
            raise UsageError(f'--resource "{text}": {name} is given twice')
        try:
            amounts = check_counted({**amounts, name: int(amount)})
        except ValueError as error:
            raise UsageError(f'--resource "{text}": {error}') from None
    return amounts


def parse_permission(text: str) -> str:
    try:
        return check_permission(text)
    except ValueError as error:
        raise UsageError(f"--allow: {error}") from None


def check_owner_options(group: str | None, devices: Collection[str], allowed: Collection[str]) -> None:
    if group == "":  # an unset variable in the unit must not start an ordinary agent as root
        raise UsageError('--run-as-owner "": expected the name of a Unix group')
    if devices and group is None:
        raise UsageError("--allow-device needs --run-as-owner: on other nodes, process jobs can open every device")
    if group and EDGE in allowed:
        raise UsageError("--run-as-owner and --allow edge cannot be combined: the proxy would run as root")
    for path in devices:
        try:
            resolve_node(path)
        except MissingDevicePath:
            continue  # allowed once it appears
        except BadDevicePath as error:
            raise UsageError(f"--allow-device: {error}") from None


def parse_label(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals or not key:
        raise UsageError(f'--label "{text}": expected KEY=VALUE')
    problem = pair_problem(key, value)
    if problem is not None:
        raise UsageError(f'--label "{text}": {problem}')
    if key.startswith(SYSTEM):
        raise UsageError(f'--label "{text}": the {SYSTEM} prefix is reserved for system labels')
    return key, value
