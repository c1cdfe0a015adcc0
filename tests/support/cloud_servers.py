"""Runs a real server against a mock cloud provider."""

from __future__ import annotations

import base64
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import parse_qs

from tests.support.cloud_sites import Ec2, Site, served
from tests.support.cloud_stage import REGIONS, private_key
from tests.support.fleet import Fleet, a_fleet


@contextmanager
def server_of(site: Site, kill_at: str = "") -> Iterator[Fleet]:
    with a_fleet() as fleet, served(site) as endpoint:
        table = aws_settings(fleet.directory) if isinstance(site, Ec2) else _oci(fleet.directory)
        settings = fleet.directory / "server.toml"
        settings.write_text(f'agentAddress = "unix:{fleet.directory}/agents.sock"\n\n{table}endpoint = "{endpoint}"\n')
        fleet.environment |= {"RM_SERVER_KILLAT": kill_at} if kill_at else {}
        fleet.server("--config", str(settings))
        fleet.environment.pop("RM_SERVER_KILLAT", None)
        yield fleet


def launches(site: Ec2) -> list[str]:
    """Return the user data of each launched instance."""
    bodies = [parse_qs(body.decode()) for action, body in site.requests if action == "RunInstances"]
    return [base64.b64decode(body["UserData"][0]).decode() for body in bodies]


def boot(fleet: Fleet, user_data: str, *device_flags: str) -> str:
    """Start an instance's agent as its first boot would, with `device_flags` as extra flags. Return the node name."""
    flags = shlex.split(re.findall("RMCTL_AGENT_FLAGS=(.*)", user_data)[0].replace(" --metadata ec2", ""))
    token = re.findall("RM_JOIN_TOKEN=(.*)", user_data)[0]
    name = flags[flags.index("--node") + 1]
    fleet.joined(name, token, "--capacity", "2", *(device_flags or ("--no-gpus",)))
    return name


def aws_settings(directory: Path) -> str:
    credentials = directory / "credentials"
    credentials.write_text("[default]\naws_access_key_id = of-the-test\naws_secret_access_key = of-the-test\n")
    return f'[aws]\nregion = "{REGIONS["aws"]}"\ncredentials = "{credentials}"\n'


def _oci(directory: Path) -> str:
    key, config = directory / "key.pem", directory / "oci"
    key.write_text(private_key())
    config.write_text(
        f"[DEFAULT]\nuser = ocid1.user.oc1..tests\ntenancy = ocid1.tenancy.oc1..tests\nregion = {REGIONS['oci']}\n"
        f"fingerprint = {':'.join(['ab'] * 16)}\nkey_file = {key}\n"
    )
    return f'[oci]\nconfig = "{config}"\ncompartment = "c"\n'
