"""Lets the containers of one private network reach the ports that another publishes on the same Podman node.

Podman's isolation drops every packet between two of its bridges, even one that was sent to a published port of the
node. This module exempts those connections. Without the exemption the networks are still isolated, so a failure is
only logged. Docker and rootless Podman need none, because a proxy on the node accepts such connections.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from ipaddress import IPv4Network
from pathlib import Path

import anyio
import structlog

from rmctl.agent.containers.engine import Engine, EngineError
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.errors import JobRejected
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.volumes.helper import Helpers

CHECK_INTERVAL_SECONDS = 1.0
RETRY_SECONDS = 60.0
TIMEOUT_SECONDS = 30.0
LEGACY_LOCK = Path("/run/xtables.lock")
EXEMPT = """
PATH=$PATH:/usr/sbin:/sbin
range=$1
rule=(-s "$range" -d "$range" -m conntrack --ctstate DNAT ! --ctorigdst 127.0.0.0/8 -j RETURN)
chain="inet netavark NETAVARK-ISOLATION-2"
if rules=$(nft list chain $chain 2>/dev/null); then
    source="ip saddr $range ip daddr $range"
    [[ $rules == *"$source"* ]] ||
        nft "insert rule $chain $source ct status dnat ct original ip daddr != 127.0.0.0/8 return"
    exit
fi
for chain in NETAVARK_ISOLATION_2 CNI-ISOLATION-STAGE-2; do
    first=$(iptables -w -S $chain 1 2>/dev/null) || continue
    if [[ $first != *"-s $range -d $range"*DNAT* ]]; then
        iptables -w -D $chain "${rule[@]}" 2>/dev/null || :
        iptables -w -I $chain "${rule[@]}"
    fi
    exit
done
echo "neither nft nor iptables shows the chain that isolates the networks" >&2
exit 1
"""
"""Puts the rule first in the chain that drops the packets. With iptables, each new bridge's rule goes before it."""

log = structlog.get_logger()


class PublishedPorts:
    """Renews the exemption after containers have started, while there is a port that another network could use."""

    def __init__(
        self,
        network_range: IPv4Network,
        images: ImageManager,
        helpers: Helpers,
        list_instances: Callable[[], Collection[JobInstance]],
    ) -> None:
        self._range = network_range
        self._images = images
        self._helpers = helpers
        self._list_instances = list_instances

    async def watch(self) -> None:
        covered: set[str] = set()
        while True:
            await anyio.sleep(CHECK_INTERVAL_SECONDS)
            members = [each for each in self._list_instances() if each.request.private_network and each.facts.alive]
            if not _has_neighbors(members):
                continue
            new = (each for each in members if each.facts.id not in covered)
            if not (started := {each.facts.id for each in new if each.directory.container.exists()}):
                continue
            try:
                await self._exempt()
            except (EngineError, JobRejected, OSError) as error:
                log.warning("private networks may not reach each other's published ports", reason=str(error))
                await anyio.sleep(RETRY_SECONDS)
            else:
                covered = started | covered.intersection(each.facts.id for each in members)

    async def _exempt(self) -> None:
        if not await self._images.call(_is_rootful_podman):
            return
        binds = [f"{LEGACY_LOCK}:{LEGACY_LOCK}"] if await anyio.Path(LEGACY_LOCK).exists() else []
        async with self._helpers.open(online=True, binds=binds, capabilities=("NET_ADMIN", "NET_RAW")) as helper:
            await helper.run("change the firewall", EXEMPT, str(self._range), stall_seconds=TIMEOUT_SECONDS)


def _has_neighbors(members: Collection[JobInstance]) -> bool:
    """Return True if there are several networks, and at least one publishes a port."""
    requests = [member.request for member in members]
    replicas = {(request.project, request.private_network.replica) for request in requests if request.private_network}
    return len(replicas) > 1 and any(request.ports for request in requests)


def _is_rootful_podman(engine: Engine) -> bool:
    return engine.is_podman() and not engine.is_rootless()
