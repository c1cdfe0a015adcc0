"""Sets up the cloud providers that are configured in the server's settings."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn, cast

from rmctl.api.listeners import listener
from rmctl.cli.server.settings import Aws, OciSettings, ProviderSettings, ServerSettings
from rmctl.controllers.plugins.provider_process import ProviderProcess
from rmctl.controllers.providers.machines.catalog_source import CatalogSource
from rmctl.controllers.providers.machines.cloud import Cloud
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.providers.machines.file_cloud import FileCloud
from rmctl.resources.extras import Extra, install_hint
from rmctl.resources.validation import FieldError, Invalid
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store

if TYPE_CHECKING:
    from rmctl.controllers.providers.machines.aws import Aws as Ec2
    from rmctl.controllers.providers.machines.oci import Oci as OciCompute

WILDCARD_HOSTS = ("0.0.0.0", "[::]", "")  # noqa: S104  listed in order to reject them
FLEET_ID_KEY = "fleet"
"""The meta key of the fleet ID, with which this store's instances are tagged. Backups include it."""


def connect(settings: ServerSettings, config: Path | None = None) -> tuple[Cloud, ...]:
    """Create clients for the configured clouds, without making any requests. `config` is the settings file.

    Raises Invalid if an SDK is missing or the credentials are unusable.
    """
    clouds = []
    if settings.aws is not None:
        with _as_settings_error("aws", "boto3"):
            clouds.append(_aws(settings.aws))
    if settings.oci is not None:
        with _as_settings_error("oci", "oci"):
            clouds.append(_oci(settings.oci))
    for name, table in settings.providers.items():
        clouds.append(FileCloud(name, table.region, provider_process(name, table, config), time.monotonic))
    return tuple(clouds)


def provider_process(name: str, table: ProviderSettings, config: Path | None) -> ProviderProcess:
    """Raises Invalid if a file is missing. The provider is not imported, since its failures must not stop a server."""

    def resolve(field: str, named: str) -> Path:
        path = ((Path() if config is None else config.parent) / Path(named).expanduser()).absolute()
        if not path.is_file() or not os.access(path, os.R_OK):
            _raise_invalid(f"providers.{name}.{field}", f'"{path}" is not a readable file')
        return path

    credentials = None if table.credentials is None else resolve("credentials", table.credentials)
    return ProviderProcess(resolve("file", table.file), credentials, table.options)


def check_agent_address(settings: ServerSettings) -> None:
    """Check that there is a usable server address to give to new instances. Raises Invalid.

    Without this check, the mistake would surface only after paying for an instance that cannot connect.
    """
    address = settings.agent_address or next(iter(settings.agents), "")
    if address.startswith("unix:"):
        return
    host, secure = (
        address.rpartition("/")[2].rpartition(":")[0],
        any(listener(agent_address).tls for agent_address in settings.agents),
    )
    if not settings.agents:
        _raise_invalid("agents", "required for cloud instances; set it to a HOST:PORT that their agents can reach")
    if host in WILDCARD_HOSTS:
        _raise_invalid("agentAddress", f'new instances cannot connect to "{address}"; use the host name of this server')
    if address.startswith("tls://") and not secure:
        _raise_invalid("agentAddress", f'"{address}" requires TLS, but no address in agents uses TLS')


def _raise_invalid(field: str, problem: str) -> NoReturn:
    raise Invalid([FieldError(f"settings.{field}", problem)])


def drivers(
    clouds: Sequence[Cloud], store: Store, environment: Environment, join_token: Callable[[str], str]
) -> list[MachineDriver]:
    if not clouds:
        return []
    fleet = store.write(partial(_ensure_fleet_id, new=environment.uuid))
    return [MachineDriver(cloud, environment, fleet=fleet, join_token=join_token) for cloud in clouds]


def catalog_sources(clouds: Sequence[Cloud]) -> list[CatalogSource]:
    """Return a catalog source for AWS and for OCI. An SDK is imported only if its cloud is configured."""
    sources: list[CatalogSource] = []
    for cloud in clouds:
        if cloud.provider == "aws":
            from rmctl.controllers.providers.machines.aws_catalog import AwsCatalog

            sources.append(AwsCatalog(cast("Ec2", cloud)))
        elif cloud.provider == "oci":
            from rmctl.controllers.providers.machines.oci_catalog import OciCatalog

            sources.append(OciCatalog(cast("OciCompute", cloud)))
    return sources


def _ensure_fleet_id(tx: Tx, new: Callable[[], str]) -> str:
    fleet_id = meta.find(tx, FLEET_ID_KEY)
    if fleet_id is None:
        fleet_id = new()
        meta.put(tx, FLEET_ID_KEY, fleet_id)
    return str(fleet_id)


def _aws(settings: Aws) -> Cloud:
    from rmctl.controllers.providers.machines.aws import Aws as Ec2

    credentials = None if settings.credentials is None else Path(settings.credentials).expanduser()
    return Ec2(
        region=settings.region,
        profile=settings.profile,
        credentials=credentials,
        endpoint=settings.endpoint,
        metadata=settings.metadata,
    )


def _oci(settings: OciSettings) -> Cloud:
    from rmctl.controllers.providers.machines.oci import Oci as OciCompute
    from rmctl.controllers.providers.machines.oci import read_config

    load_config = partial(read_config, settings.config, settings.profile)
    return OciCompute(load_config, compartment=settings.compartment, endpoint=settings.endpoint)


@contextmanager
def _as_settings_error(name: Extra, sdk: str) -> Iterator[None]:
    """Convert an SDK's errors into errors on the corresponding settings table."""
    try:
        yield
    except ModuleNotFoundError as missing:
        if missing.name != sdk:
            raise
        message = f"{sdk} is not installed; {install_hint(name)}"
        raise Invalid([FieldError(f"settings.{name}", message)]) from None
    except ValueError as error:
        raise Invalid([FieldError(f"settings.{name}", str(error))]) from None
