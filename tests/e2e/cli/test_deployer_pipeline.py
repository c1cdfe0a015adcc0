"""The manual's CI recipe with a deployer's token, against a real server, an agent, Podman and a registry."""

from __future__ import annotations

import shutil
from unittest.mock import patch

import httpx2
import pytest

from rmctl.agent.hardware.inventory import architecture
from rmctl.api.http.pages.render import HOME
from tests.support import container_engine
from tests.support.container_engine import CONTAINER_PROGRAMS
from tests.support.fleet import SLEEPER, a_fleet

site = container_engine.site
COMPOSE = """\
name: shop
services:
  web:
    build: .
    platform: linux/{architecture}
    network_mode: host
    command: [/busybox, sh, -c, "trap exit TERM; /busybox cat /version || exit 1; while :; do /busybox sleep 1; done"]
    environment: {{DB_PASSWORD: "${{DB_PASSWORD}}"}}
    volumes: [{volumes}]
    x-rmctl: {{requirements: {{requiredCapacity: 0.1}}}}
volumes: {{data: {{}}, files: {{name: shop-files}}}}
"""
BOTH_VOLUMES = "data:/data, files:/files"


@pytest.fixture
def fleet(tmp_path):
    with a_fleet() as fleet:
        fleet.server("--http", "127.0.0.1:0")
        fleet.cwd = tmp_path
        yield fleet


def as_deployer(fleet):
    """Return a function that runs a command as the pipeline, and checks its exit code."""
    address = fleet.rmctl("server", "status", "-o", "jsonpath={.listeners[1]}").out.strip()
    token = fleet.rmctl("config", "token", "shop-ci", "--role", "deployer", "-p", "production").out.strip()

    def run(line, code=0, stdin=""):
        with patch.dict(fleet.environment, {"RMCTL_SERVER": address, "RMCTL_TOKEN": token}):
            result = fleet.rmctl("-n", "production", *line.split(), stdin=stdin)
        assert result.code == code, result.out + result.err
        return result.out + result.err

    run.address = address
    return run


def test_a_refusal_names_the_command_for_a_person(fleet, tmp_path):
    fleet.agent("one", "--engine=none", "--no-gpus")
    ci = as_deployer(fleet)
    (tmp_path / "shop.yaml").write_text(SLEEPER.replace("NAME", "shop, labels: {app: shop}"))
    ci("apply -f shop.yaml --wait")
    ci("promote bundle/shop")
    for role, line in (
        ("operator", "delete bundle/shop"),
        ("operator", "apply -f shop.yaml --prune -l app=shop"),
        ("operator", "protect bundle/shop --for 1h"),
        ("operator", "pause bundle/shop"),
        ("operator", "stop shop/main"),
        ("operator", "secret set db password"),
        ("operator", "exec shop/main -- true"),
        ("admin", "config token mine --role admin"),
    ):
        assert f"hint: ask an {role} to run `rmctl -n production {line}`\n" in ci(line, 3, stdin="value")

    assert fleet.rmctl("-n", "production", "protect", "bundle/shop", "--for", "1h").code == 0
    assert "unchanged" in ci("apply -f shop.yaml --wait --undo-on-failure")
    assert "ask an operator to run `rmctl -n production protect bundle/shop --clear`" in ci("scale shop/main 2", 3)

    url = ci("open --print --act").split()[0]
    headers = {"Origin": ci.address, "Accept": "text/html"}
    with httpx2.Client(follow_redirects=True, headers=headers, trust_env=False) as browser:
        page = browser.get(url).url.join(f"{HOME}/bundle/shop?project=production")
        text = browser.get(page).text
        assert "shop-ci, deployer" in text
        assert "/delete" not in text
        assert browser.post(page.copy_with(path=f"{page.path}/delete")).status_code == 403


@pytest.mark.night
@pytest.mark.needs(*CONTAINER_PROGRAMS)
def test_a_deployer_builds_releases_and_reads_logs(fleet, site, tmp_path):
    def write(version, *, env="DB_PASSWORD=first-password", volumes=BOTH_VOLUMES):
        (tmp_path / "compose.yaml").write_text(COMPOSE.format(architecture=architecture(), volumes=volumes))
        (tmp_path / "Dockerfile").write_text(f"FROM scratch\nCOPY busybox {'version' if version else ''} /\n")
        (tmp_path / "version").write_text(f"version {version}\n")
        (tmp_path / ".env").write_text(env)

    fleet.agent("docked", "--engine", f"unix:{site.socket}", "--capacity", "2")
    programs = tmp_path / "programs"
    programs.mkdir()
    for program in ("podman", "conmon", "runc"):  # so that the machine's own Docker is not used
        (programs / program).symlink_to(shutil.which(program))
    shutil.copy(shutil.which("busybox"), tmp_path)
    engine = {name: value for name, value in site.environment.items() if name.startswith(("CONTAINERS_", "REGISTRY_"))}
    fleet.environment |= {**engine, "PATH": str(programs)}
    ci = as_deployer(fleet)
    release = f"apply -f compose.yaml --build --registry {site.registry} --wait --undo-on-failure --timeout 2m"

    for version in ("one", "two"):
        write(version)
        ci("plan -f compose.yaml")
        ci(release)
        assert f"version {version}" in ci("logs shop/web")
    write("")
    ci(release, 8)
    ci("wait bundle/shop")
    assert "version two" in ci("logs shop/web")

    for change, reason in (
        ({"env": "DB_PASSWORD=second-password"}, "secret shop-compose: it has a different value for web.DB_PASSWORD"),
        ({"volumes": "files:/files"}, "would give up volumes: shop/primary/data"),
        ({"volumes": "data:/data"}, "would give up volumes: shop-files"),
    ):
        write("two", **change)
        for line in ("plan -f compose.yaml", "apply -f compose.yaml --dry-run server", f"{release} --delete-volumes"):
            assert reason in ci(line, 3)
