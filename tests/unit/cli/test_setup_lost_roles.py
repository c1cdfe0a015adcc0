"""What `rmctl setup --restore` says about the machines that are gone, from databases that releases have written."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rmctl.cli.own_wheel import OwnWheel
from rmctl.cli.setup.host.backups import Unpacked
from rmctl.cli.setup.host.facts import HostFacts, Python
from rmctl.cli.setup.inputs import BackupSource, UserSettings
from rmctl.cli.setup.lost_roles import describe_losses, list_missing_flags
from rmctl.cli.setup.plan import SetupPlan, SetupRequest, StoredFacts, make_plan
from rmctl.cli.setup.summary import describe_plan
from rmctl.store.capacity.offline_facts import Database, Roles, StoredNode, StoredVolume, read_database, read_roles
from tests.support.released_data import DATA, unpack

PYTHON = Python("/usr/bin/python3", 11, "x86_64", 36, has_ensurepip=True)
EDGE = StoredNode(labels={"edge": "yes"})
ROLES = Roles(nodes={"a": EDGE}, edge={"nodes": "edge=yes"}, entrances=("app.example.com",))


def restoring(roles: Roles, *nodes: str, **request: Any) -> SetupPlan:
    hosts = {
        f"root@{name}": HostFacts(
            name=name,
            machine_id=name,
            systemd_version=252,
            python=PYTHON,
            addresses=(f"203.0.113.{number}", f"10.0.0.{number}"),
            disks={},
            versions={},
        )
        for number, name in enumerate(("d", *nodes), 4)
    }
    restore = SetupRequest(OwnWheel("0.7.0", "digest", "", b""), **{"restore": BackupSource("/backups"), **request})
    return make_plan(restore, hosts, None, StoredFacts(roles=roles))


def test_the_plan_names_the_roles_and_volumes_in_a_released_backup(tmp_path: Path) -> None:
    roles = read_roles(str(unpack("schema-0023", tmp_path)))
    plan = restoring(roles, "attic", "box", "rig", "shelf")
    assert "\n".join(describe_plan(plan)[-8:]) == (
        "In the backup, but not named: vault (edge, container engine). Name each machine that still exists. "
        "Without them:\n"
        "  The fleet has no edge node, so every route is down.\n"
        "  root@d cannot take over their containers, because it has no engine.\n"
        "  To add what is missing, run `rmctl setup root@d --edge root@d --docker` afterwards.\n"
        "  Change DNS, so that the clients of 5432/tcp, app.example.com, blog.example.com, docs.example.com, "
        "lan.example.com, old.example.com, wiki.example.com reach d (203.0.113.4) instead of vault.\n"
        "  volume/store/primary/db/cache in project shop was on vault, and has no backups. "
        "After resuming, start it empty with `rmctl -n shop volume reset store/primary/db/cache`.\n"
        "  volume/store/primary/orders in project shop was on vault. Its last recorded backup is from "
        "2027-01-03T15:07:51Z, in /srv/backups, as mounted on vault. "
        "After resuming, run `rmctl -n shop volume restore store/primary/orders`.\n"
        "  volume/wiki/primary/pages in project wiki was on vault. Its last recorded backup is from "
        "2027-01-03T15:08:21Z, in /srv/backups, as mounted on vault. "
        "After resuming, run `rmctl -n wiki volume restore wiki/primary/pages`."
    )


@pytest.mark.parametrize("name", sorted(path.name for path in DATA.glob("schema-*") if path.is_dir()))
def test_every_released_schema_can_be_read(name: str, tmp_path: Path) -> None:
    data = str(unpack(name, tmp_path))
    nodes = read_roles(data).nodes
    assert nodes
    assert {name for name, node in nodes.items() if not node.is_launched} <= set(read_database(data).nodes)


def test_flags_that_were_given_leave_only_the_dns_change() -> None:
    roles = replace(ROLES, nodes={"a": StoredNode(labels={"edge": "yes", "rmctl/driver.container": "20"})})
    assert list_missing_flags(restoring(roles, edges=("root@d",))) == ["--docker"]
    assert list(describe_losses(restoring(roles, edges=("root@d",), docker=True)))[1:] == [
        "  Change DNS, so that the clients of app.example.com reach d (203.0.113.4) instead of a."
    ]


@pytest.mark.parametrize("other", [replace(EDGE, is_connected=True), replace(EDGE, is_launched=True)])
def test_a_surviving_edge_node_takes_the_traffic(other: StoredNode) -> None:
    plan = restoring(replace(ROLES, nodes={"a": EDGE, "b": other}))
    assert list(describe_losses(plan))[1:] == [
        "  Change DNS, so that the clients of app.example.com reach b instead of a."
    ]


def test_a_floating_address_needs_no_dns_change() -> None:
    plan = restoring(replace(ROLES, edge={"nodes": "edge=yes", "address": "web"}))
    assert "DNS can stay as it is, once an edge node holds address/web" in list(describe_losses(plan))[-1]


def a_backup(settings: str) -> BackupSource:
    unpacked = Unpacked(description="", database=Database(store_id=""), roles=ROLES, settings=settings, definitions={})
    return BackupSource("/backups", unpacked=unpacked)


@pytest.mark.parametrize(
    ("settings", "address"),
    [
        ('agentAddress = "manager.example:7444"\nproviders.hosts.file = "hosts.py"', "manager.example"),
        ('agents = ["10.0.0.1:7444"]\n[aws]', "10.0.0.1"),
        ('agentAddress = "10.0.0.4:7444"\n[aws]', None),
        ('agents = ["10.0.0.1:7444"]', None),
    ],
)
def test_cloud_instances_need_their_address_to_follow_the_server(settings: str, address: str | None) -> None:
    advice = f"Cloud instances keep connecting to {address}:7444. Before you resume, point {address} at d."
    assert list(describe_losses(restoring(ROLES, "a", restore=a_backup(settings)))) == ([advice] if address else [])


def test_a_backup_without_settings_takes_the_instances_address_from_the_users() -> None:
    settings = UserSettings({"agents": ["10.0.0.1:7444"], "aws": {}})
    (advice,) = describe_losses(restoring(ROLES, "a", restore=a_backup(""), settings=settings))
    assert advice.endswith("point 10.0.0.1 at d.")


def test_nothing_is_lost_if_the_old_machine_is_named() -> None:
    assert list(describe_losses(restoring(ROLES, "a"))) == []


@pytest.mark.parametrize(
    ("fields", "advice"),
    [
        ({"is_persistent": False}, "will start empty"),
        ({"backup_to": "s3:x"}, "no recorded backup in s3:x. After resuming, look for a later one"),
        ({"backup_to": "s3:x", "last_backup": {"at": "T", "kind": "dump"}}, "and load the dump"),
    ],
)
def test_a_volume_that_cannot_be_restored_gets_other_advice(fields: dict[str, Any], advice: str) -> None:
    volumes = [StoredVolume(project="default", name=f"shop.primary.{node}", node=node, **fields) for node in "ab"]
    roles = Roles(nodes=dict.fromkeys("ab", StoredNode(labels={})), volumes=tuple(volumes))
    _, line = describe_losses(restoring(roles, "b"))
    assert advice in line
