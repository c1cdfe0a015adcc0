"""A proxy never loads a configuration that its checker refuses, and tells which hosts have no backend."""

from __future__ import annotations

import socket
import subprocess

import anyio
import pytest

from rmctl.agent.edge import proxies
from rmctl.agent.errors import JobRejected
from rmctl.agent.proxy_programs import command_of
from rmctl.agent.start_request import JobFile
from rmctl.controllers.providers.proxy_config import proxy_files
from rmctl.resources.kinds.route import MAX_HOSTS
from rmctl.resources.records.proxies import CONFIG
from tests.support.waiting import until


@pytest.mark.needs("haproxy", "nginx")
@pytest.mark.parametrize("name", ["haproxy", "nginx"])
def test_a_refused_configuration_leaves_the_old_one(tmp_path, name):
    def write(files):
        for file in files:
            (tmp_path / file.path).write_text(file.text)

    (tmp_path / CONFIG).write_text("old")
    with pytest.raises(JobRejected, match=r"keeps its old configuration.*nonsense"):
        anyio.run(proxies.reconfigure, name, tmp_path, [JobFile(CONFIG, "nonsense;\n")], "2", write, pytest.fail)
    assert (tmp_path / CONFIG).read_text() == "old"


@pytest.mark.needs("haproxy")
@pytest.mark.parametrize("count", [0, MAX_HOSTS - 1])
def test_haproxy_names_the_hosts_that_have_no_backend(tmp_path, count):
    down = tuple(f"{number:03}{'.' + 'x' * 49}{('.' + 'y' * 49) * 4}" for number in range(count))
    with socket.create_server(("127.0.0.1", 0)) as backend:
        routes = {host: {"backends": []} for host in down}
        if down:
            routes["up.example.com"] = {"backends": [f"127.0.0.1:{backend.getsockname()[1]}"]}
        table = {"proxy": "http", "ports": [1, 2], "routes": routes, "thumbprint": "", "revision": "7"}
        for file in proxy_files(table, lambda *_: None):
            (tmp_path / file.path).write_text(file.text.replace("bind :", "bind unix@port"))
        with subprocess.Popen(command_of("haproxy"), cwd=tmp_path) as haproxy:
            try:
                hosts = until(lambda: proxies.find_hosts_without_backend(tmp_path), lambda found: found is not None)
            finally:
                haproxy.terminate()
    assert hosts == down
