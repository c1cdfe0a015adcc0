"""The clouds that a server may launch machines in, by its settings."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn, cast

from rmctl.api.listeners import listener
from rmctl.cli.server.settings import Aws, Oci, ServerSettings
from rmctl.controllers.providers.machines.catalog_source import CatalogSource
from rmctl.controllers.providers.machines.cloud import Cloud
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.resources.validation import FieldError, Invalid
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store

if TYPE_CHECKING:
    from rmctl.controllers.providers.machines.aws import Aws as Ec2
    from rmctl.controllers.providers.machines.oci import Oci as OciCompute

EVERYWHERE = ("0.0.0.0", "[::]", "")  # noqa: S104  they are refused
FLEET = "fleet"
"""The name of the id that the store's machines have as a tag. Backups hold it too."""


def connect(settings: ServerSettings) -> tuple[Cloud, ...]:
    """The configured clouds; nothing is sent. Raises Invalid for a missing SDK, and for unusable credentials."""
    clouds = []
    if settings.aws is not None:
        with _reported("aws", "boto3"):
            clouds.append(_aws(settings.aws))
    if settings.oci is not None:
        with _reported("oci", "oci"):
            clouds.append(_oci(settings.oci))
    return tuple(clouds)


def check_agent_address(settings: ServerSettings) -> None:
    """Check that new machines can be told where the server is. Raises Invalid.

    Nothing else would notice before a machine has been paid for in vain.
    """
    address = settings.agent_address or next(iter(settings.agents), "")
    if address.startswith("unix:"):
        return
    host, secure = address.rpartition("/")[2].rpartition(":")[0], any(listener(one).tls for one in settings.agents)
    if not settings.agents:
        _refuse("agents", "required for machines from clouds: an address that their agents can reach, HOST:PORT")
    if host in EVERYWHERE:
        _refuse("agentAddress", f'new machines cannot connect to "{address}": name the host of this server')
    if address.startswith("tls://") and not secure:
        _refuse("agentAddress", f'"{address}" asks for TLS, which none of the addresses in agents has')


def _refuse(field: str, problem: str) -> NoReturn:
    raise Invalid([FieldError(f"settings.{field}", problem)])


def drivers(
    clouds: Sequence[Cloud], store: Store, environment: Environment, join_token: Callable[[str], str]
) -> list[MachineDriver]:
    if not clouds:
        return []
    fleet = store.write(partial(_fleet, new=environment.uuid))
    return [MachineDriver(cloud, environment, fleet=fleet, join_token=join_token) for cloud in clouds]


def catalog_sources(clouds: Sequence[Cloud]) -> list[CatalogSource]:
    """Each SDK is imported only if its cloud is configured."""
    sources: list[CatalogSource] = []
    for cloud in clouds:
        if cloud.provider == "aws":
            from rmctl.controllers.providers.machines.aws_catalog import AwsCatalog

            sources.append(AwsCatalog(cast("Ec2", cloud)))
        else:
            from rmctl.controllers.providers.machines.oci_catalog import OciCatalog

            sources.append(OciCatalog(cast("OciCompute", cloud)))
    return sources


def _fleet(tx: Tx, new: Callable[[], str]) -> str:
    known = meta.find(tx, FLEET)
    if known is None:
        known = new()
        meta.put(tx, FLEET, known)
    return str(known)


def _aws(chosen: Aws) -> Cloud:
    from rmctl.controllers.providers.machines.aws import Aws as Ec2

    credentials = None if chosen.credentials is None else Path(chosen.credentials).expanduser()
    return Ec2(
        region=chosen.region,
        profile=chosen.profile,
        credentials=credentials,
        endpoint=chosen.endpoint,
        metadata=chosen.metadata,
    )


def _oci(chosen: Oci) -> Cloud:
    from rmctl.controllers.providers.machines.oci import Oci as OciCompute
    from rmctl.controllers.providers.machines.oci import read_config

    config = read_config(chosen.config, chosen.profile)
    return OciCompute(config, compartment=chosen.compartment, endpoint=chosen.endpoint)


@contextmanager
def _reported(name: str, sdk: str) -> Iterator[None]:
    """Turn what an SDK refuses into an error of its table in the settings."""
    try:
        yield
    except ModuleNotFoundError as missing:
        if missing.name != sdk:
            raise
        message = f"{sdk} is not installed; run `pip install '.[{name}]'` in a checkout of rmctl"
        raise Invalid([FieldError(f"settings.{name}", message)]) from None
    except ValueError as error:
        raise Invalid([FieldError(f"settings.{name}", str(error))]) from None
