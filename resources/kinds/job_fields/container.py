"""The field types of a job's container options."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator, Field

from rmctl.resources.kinds.job_fields.parameters import PlainText
from rmctl.resources.model import Frozen, Int, Number, Text
from rmctl.resources.records import container_options as rules

MAX_ITEMS = 64
Limit = Annotated[Int, Field(ge=rules.UNLIMITED, le=2**53)]


class Ulimit(Frozen):
    """A resource limit of a container's processes. -1 means unlimited."""

    soft: Limit
    """The limit that applies at the start."""
    hard: Limit
    """The value up to which a process may raise its limit."""


def _ulimit(value: object) -> object:
    """Expand a number to equal soft and hard limits."""
    return {"soft": value, "hard": value} if isinstance(value, int | float) else value


def _ulimits(value: dict[str, Ulimit]) -> dict[str, Ulimit]:
    for name, limit in value.items():
        rules.check_ulimit(name, limit.soft, limit.hard)
    return value


def _sysctls(value: dict[str, str]) -> dict[str, str]:
    for name, text in value.items():
        rules.check_sysctl(name, text)
    return value


def _tmpfs(value: dict[str, str]) -> dict[str, str]:
    for path, options in value.items():
        rules.check_tmpfs(path, options)
    return value


def _extra_hosts(value: dict[str, str]) -> dict[str, str]:
    for name in value:
        rules.check_host_name(name)
    return value


def _without_duplicates(value: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(value))


_List = (Field(max_length=MAX_ITEMS), AfterValidator(_without_duplicates))
_Map: Any = Field(default_factory=dict, max_length=MAX_ITEMS)

HostName = Annotated[Text, Field(max_length=64), AfterValidator(rules.check_host_name)]
Aliases = Annotated[tuple[Annotated[Text, AfterValidator(rules.check_host_name)], ...], *_List]
NameServers = Annotated[tuple[Annotated[Text, AfterValidator(rules.check_ip_address)], ...], *_List]
LinuxCapabilities = Annotated[tuple[Annotated[Text, AfterValidator(rules.check_capability)], ...], *_List]
Groups = Annotated[tuple[Annotated[Text, AfterValidator(rules.check_group)], ...], *_List]
CpuLimit = Annotated[Number, AfterValidator(rules.check_cpu_limit)]
PidsLimit = Annotated[Int, AfterValidator(rules.check_pids_limit)]
StopSignal = Annotated[Text, AfterValidator(rules.check_signal)]
ExtraHosts = Annotated[
    dict[Text, Annotated[Text, AfterValidator(rules.check_host_address)]], _Map, AfterValidator(_extra_hosts)
]
Tmpfs = Annotated[dict[Text, Text], _Map, AfterValidator(_tmpfs)]
Sysctls = Annotated[dict[Text, PlainText], _Map, AfterValidator(_sysctls)]
Ulimits = Annotated[
    dict[Text, Annotated[Ulimit, BeforeValidator(_ulimit, json_schema_input_type=Int | Ulimit)]],
    _Map,
    AfterValidator(_ulimits),
]
