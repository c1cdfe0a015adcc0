"""A node whose address is a name publishes a container's ports on that address, and not on its public one."""

from __future__ import annotations

import json
import subprocess

import pytest

from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, a_container_fleet, a_container_node
from tests.support.http_serving import a_document
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*NETWORK_PROGRAMS)
PUBLIC, PRIVATE, OTHER = "192.0.2.1", "10.9.0.1", "10.9.1.1"
HOSTS = f"127.0.0.1 localhost\n{PRIVATE} named\n127.0.1.1 debian\n192.0.2.200 behind-nat\n"
SERVE = "echo page >/index.html; exec httpd -f -p 80 -h /"
night = pytest.mark.night


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        pytest.param("localhost", ["127.0.0.1"], marks=night),
        ("named", [PRIVATE]),
        pytest.param("debian", ["127.0.0.1", PRIVATE, OTHER], marks=night),
        pytest.param("behind-nat", ["127.0.0.1", PRIVATE, OTHER], marks=night),
    ],
)
def test_a_name_never_means_all_interfaces(name, expected, tmp_path):
    (tmp_path / "hosts").write_text(HOSTS)
    with a_container_node(PUBLIC) as host, a_container_fleet() as fleet:
        for address in (PRIVATE, OTHER):
            subprocess.run([*host.enter, "ip", "address", "add", f"{address}/32", "dev", "lo"], check=True)
        fetch = (*host.enter, "busybox", "wget", "-qO-")
        with_hosts = ("unshare", "--mount", "sh", "-ec", f'mount --bind {tmp_path}/hosts /etc/hosts; exec "$@"', "sh")
        host.address, host.pid, host.enter = name, 0, (*host.enter, *with_hosts)
        fleet.agent("a", "--no-gpus", host=host)
        ports = {"requiredHostPorts": ["18080:80/tcp"]}
        job = {"jobName": "web", "image": IMAGE, "command": ["sh", "-c", SERVE], "requirements": ports}
        manifest = json.dumps(a_document("bundle", "site", {"jobs": [job]}))
        applied = fleet.rmctl("apply", "-f", "-", "--wait", stdin=manifest)
        assert applied.code == 0, applied

        def serves(address):
            return subprocess.run([*fetch, f"http://{address}:18080/"], capture_output=True, check=False).stdout

        until(lambda: serves(expected[0]))
        assert [address for address in ("127.0.0.1", PRIVATE, OTHER, PUBLIC) if serves(address)] == expected
