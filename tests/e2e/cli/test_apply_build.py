"""`apply --build`, with a real engine and a registry on loopback."""

from __future__ import annotations

import shutil
from pathlib import Path

import httpx
import pytest

from rmctl.agent.hardware.inventory import architecture
from tests.fixtures.compose_server import served_compose_project  # noqa: F401
from tests.support.compose_project import write
from tests.support.container_engine import CONTAINER_PROGRAMS, site  # noqa: F401

PROJECT = f"""services:
  web: {{image: app, platform: linux/{architecture()}, build: {{context: web, target: one, args: [FILE]}}}}
  worker: {{image: app}}
"""
DOCKERFILE = "FROM scratch AS one\nARG FILE\nCOPY $FILE /\nFROM scratch\nCOPY missing /\n"


@pytest.mark.needs(*CONTAINER_PROGRAMS)
def test_the_pushed_digest_is_deployed_and_a_failure_changes_nothing(shop, site, monkeypatch, tmp_path):  # noqa: F811
    for program in ("podman", "conmon", "runc"):
        (tmp_path / program).symlink_to(shutil.which(program))
    for name, value in site.environment.items():
        if name.startswith(("CONTAINERS_", "REGISTRY_")):
            monkeypatch.setenv(name, value)
    monkeypatch.setenv("PATH", str(tmp_path))  # so that the machine's own Docker is not used
    files = {"compose.yaml": PROJECT, ".env": "FILE=page", "web/Dockerfile": DOCKERFILE, "web/page": "1"}
    for path, text in files.items():
        write(path, text)
    apply = f"apply -f compose.yaml --build --registry {site.registry}"
    created = shop.rmctl(apply)
    assert created[:2] == (0, "bundle/shop created\n"), created.err
    accept = {"Accept": "application/vnd.oci.image.manifest.v1+json"}
    pushed = httpx.head(f"http://{site.registry}/v2/shop/web/manifests/latest", headers=accept, trust_env=False)
    before = shop.spec()
    image = f"{site.registry}/shop/web@{pushed.headers['Docker-Content-Digest']}"
    assert [job["image"] for job in before["jobs"]] == [image, image]
    assert shop.rmctl(apply).out == "bundle/shop unchanged\n"

    assert f"podman login {site.private}" in shop.rmctl(apply.replace(site.registry, site.private)).err
    Path("web/page").unlink()
    assert "cannot build web: podman exited with" in shop.rmctl(apply).err
    assert shop.spec() == before


def test_nothing_is_built_without_an_explicit_registry_or_with_unknown_keys(shop, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    for service, flags, problem in [
        ("build: ., image: team/app", "--build", "has no registry to push to"),
        ("build: ., image: localhost/app", "--build", "has no registry to push to"),
        ("build: .", "--build --registry team", "--registry: expected HOST[/PATH]"),
        ("build: .", "--build --registry https://a.invalid", "--registry: expected HOST[/PATH]"),
        ("build: {ssh: [default]}", "--build --registry a.invalid", "build.ssh: --build supports only"),
        ("build: .", "--build --dry-run=server", "cannot be combined with --dry-run"),
    ]:
        write("compose.yaml", f"services: {{web: {{{service}}}}}")
        result = shop.rmctl(f"apply -f compose.yaml {flags}")
        assert result.code == 2
        assert problem in result.err
