"""Stand-ins for the public services that a journey's fleet uses: object storage and a certificate authority."""

from __future__ import annotations

from dataclasses import dataclass

from tests.support.ssh_hosts import Machine
from tests.support.waiting import until

S3 = {"https://s3.example": "http://203.0.113.254:9000"}
START_S3 = """systemd-run -E PYTHONPATH=/srv/libraries python3 -c '
from moto.moto_server.werkzeug_app import create_backend_app
create_backend_app("s3").run("203.0.113.254", 9000)'
"""
START_PEBBLE = """set -e
openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=$name -addext subjectAltName=DNS:$name
echo '{"pebble": {"listenAddress": ":14000", "managementListenAddress": ":15000",
    "httpPort": 80, "certificate": "cert", "privateKey": "key"}}' >ca
systemd-run --same-dir -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 pebble -config ca
cat cert
"""


@dataclass(frozen=True)
class Authority:
    acme: dict[str, object]
    """The settings for the edge."""
    root: str
    """The certificate that visitors have to trust."""


def start_pebble(machine: Machine, name: str = "localhost") -> Authority:
    """`name` must resolve to the machine, both there and on the server's."""
    certificate = machine.ok("root", f"name={name}; {START_PEBBLE}")
    root = until(lambda: machine.run("root", f"curl -sf --cacert cert https://{name}:15000/roots/0").out)
    return Authority(
        {"agreeToTerms": True, "directory": f"https://{name}:14000/dir", "caCertificate": certificate}, root
    )
