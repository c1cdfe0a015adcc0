"""End-to-end fixtures: one event loop per process, as in a real server, a container engine, and a cloud server."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from rmctl.controllers.runtime.environment import Threads
from tests.support.fleet import Fleet

if TYPE_CHECKING:
    from tests.support.cloud_sites import Ec2
    from tests.support.container_engine import Site


@pytest.fixture(scope="session")
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(scope="session", autouse=True)
async def one_loop(anyio_backend: str) -> None:
    """Keeps the loop alive. gRPC wakes all the loops it has seen through one socket, and an empty read raises."""


@pytest.fixture(scope="session")
def shared_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """One Podman per worker. Tests use it through `container_engine.site`."""
    from tests.support.container_engine import an_engine

    with an_engine(tmp_path_factory.mktemp("site")) as site:
        yield site


@pytest.fixture
def cloud() -> Iterator[tuple[Fleet, Ec2]]:
    """A server that launches its instances in a mock EC2."""
    from tests.support.cloud_servers import server_of
    from tests.support.cloud_sites import Ec2  # takes seconds to import

    site = Ec2(Threads())
    with server_of(site) as fleet:
        yield fleet, site
