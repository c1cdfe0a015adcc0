"""The shipped examples are valid manifests."""

from __future__ import annotations

import json
import re
import textwrap
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from rmctl.cli.demo.workspace import PORTS
from rmctl.cli.manifests.documents import load
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.registry import BY_NAME
from rmctl.resources.validation import parse
from tests.architecture.tree import ROOT, relative_path

DIRECTORY = ROOT / "examples"
EXAMPLES = sorted([*DIRECTORY.glob("*.yaml"), DIRECTORY / "bundle.json"])
CLOUD = sorted([*DIRECTORY.glob("11-cloud/*.yaml"), *DIRECTORY.glob("15-live-channel/cloud/*.yaml")])
WITH_EXPECTATION = sorted(set(DIRECTORY.rglob("*.yaml")) - {*CLOUD, DIRECTORY / "12-compose" / "compose.yaml"})
DATA = ROOT / "tests" / "data"
EXPECTATION = re.compile(r"[A-Z]\w*(=(True|False|Unknown))?(/[A-Z]\w*)?")


def documents(path: Path) -> list[dict[str, Any]]:
    return list(YAML(typ="safe", pure=True).load_all(path.read_text(encoding="utf-8")))


def bundles() -> dict[str, BundleSpec]:
    manifests = [document for path in EXAMPLES for document in documents(path) if document["kind"] == "bundle"]
    return {document["metadata"]["name"]: parse(BundleSpec, document["spec"]) for document in manifests}


@pytest.mark.parametrize("path", [*EXAMPLES, *CLOUD, DATA / "seed-fleet.yaml"], ids=relative_path)
def test_every_document_is_valid(path: Path) -> None:
    for document in (manifest.document for manifest in load([str(path)])):
        assert document["apiVersion"] == "rmctl/v1"
        parse(BY_NAME[document["kind"]].spec, document["spec"])


@pytest.mark.parametrize("path", WITH_EXPECTATION, ids=relative_path)
def test_every_example_has_an_expect_annotation(path: Path) -> None:
    for document in documents(path):
        assert EXPECTATION.fullmatch(document["metadata"]["annotations"]["rmctl/expect"])


def test_the_examples_use_the_default_pool_and_the_ports_that_the_demo_checks() -> None:
    """Ports are unique, so any combination of examples can run together."""
    jobs = [job for spec in bundles().values() for job in spec.jobs if job.requirements]
    ports = [str(port) for job in jobs for port in job.requirements.required_host_ports or ()]
    assert {spec.pool for spec in bundles().values()} == {"default"}
    assert sorted(ports) == [f"{port}/tcp" for port in PORTS]


def test_the_index_lists_every_example() -> None:
    listed = re.findall(r"^\| \[.+?\]\((.+?)\)", (DIRECTORY / "README.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert sorted(listed) == sorted(path.name for path in DIRECTORY.iterdir() if path.name != "README.md")


def test_inline_example_programs_compile() -> None:
    commands = [job.command for spec in bundles().values() for job in spec.jobs if job.command]
    programs = [command[-1] for command in commands if command[0] == "python3" and "-c" in command]
    assert len(programs) == 3
    for program in programs:
        compile(program, "example", "exec")


def test_the_seed_bundle_is_valid_without_its_bundle_id() -> None:
    seed = json.loads((DATA / "seed-channel.json").read_text(encoding="utf-8"))
    name = seed.pop("bundleId")
    spec = parse(BundleSpec, seed)
    pools = {document["metadata"]["name"] for document in documents(DATA / "seed-fleet.yaml")}
    assert (name, spec.replica_count) == ("my-channel-1", 2)
    assert {spec.pool, spec.resilience_policy.pool if spec.resilience_policy else None} <= pools


def test_the_provider_guide_shows_the_file_that_the_journey_runs() -> None:
    source = (DIRECTORY / "18-providers/local_hosts.py").read_text(encoding="utf-8")
    assert textwrap.indent(source, "    ") in (ROOT / "docs/providers.md").read_text(encoding="utf-8")
