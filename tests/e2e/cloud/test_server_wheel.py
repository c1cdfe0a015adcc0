"""A launched instance's boot script downloads the wheel from a real server."""

from __future__ import annotations

import re
import socket
import sys
import zipfile

from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.version import VERSION
from tests.support.catalog_sites import CatalogEc2
from tests.support.cloud_servers import aws_settings, launches
from tests.support.cloud_sites import served
from tests.support.first_boot import Instance
from tests.support.fleet import SLEEPER, a_fleet
from tests.support.waiting import until

POOL = """
apiVersion: rmctl/v1
kind: pool
metadata: {name: cloud}
spec:
  tiers:
    - {name: aws, kind: aws, scaleOut: elastic, maxNodes: 1, instanceTypes: [m6i.large],
       machine: {stockImage: debian-12}}
"""


def test_an_instance_gets_the_wheel_only_from_its_own_server_and_with_its_own_token(tmp_path):
    site = CatalogEc2(Threads())
    instance = Instance(tmp_path / "root")
    # The installation itself is the same as for a URL, and would need a package index.
    instance.program("python3", f'[ "$2" = venv ] && mv tmp/*/*.whl . && exit 1; exec {sys.executable} "$@"')
    instance.program("curl", "exit 92")  # as version 8.12.1 does, which drops a header that gRPC requires
    with a_fleet() as fleet, served(site) as endpoint:
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"tls://127.0.0.1:{free.getsockname()[1]}"
        (tmp_path / "server.toml").write_text(f'{aws_settings(tmp_path)}endpoint = "{endpoint}"')
        fleet.server("--agents", address, "--config", str(tmp_path / "server.toml"))
        bundle = SLEEPER.replace("NAME", "web").replace("default", "cloud")
        assert fleet.rmctl("apply", "-f", "-", stdin=f"{POOL}---\n{bundle}").code == 0
        (script,) = until(lambda: launches(site))
        secret, digest = re.search(r"RM_JOIN_TOKEN=(.*)\.(.*)", script).groups()

        assert instance.boot(script.replace(digest, "0" * 64))[1][-1].endswith("its CA does not match the join token")
        assert "join token is not valid" in instance.boot(script.replace(secret, "x" * 43))[1][-2]
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            standby = f"tls://127.0.0.1:{closed.getsockname()[1]}"
            _, console = instance.boot(script.replace(address, f"{standby},{address}"))

    assert console[-2] == "rmctl: installing rmctl", console
    assert "Traceback" not in "".join(console)
    assert secret not in "".join(console)
    with zipfile.ZipFile(instance.root / f"rmctl_fleet-{VERSION}-py3-none-any.whl") as wheel:
        assert wheel.testzip() is None
