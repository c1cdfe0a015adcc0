"""`apply --build`, with a real engine and a registry on loopback. `./dev night engines` runs it on Docker too."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from rmctl.agent.hardware.inventory import architecture
from tests.fixtures.compose_server import served_compose_project  # noqa: F401
from tests.support import container_engine
from tests.support.compose_project import write
from tests.support.container_engine import CONTAINER_PROGRAMS, running_docker, running_process
from tests.support.image_registry import Repository
from tests.support.waiting import until

site = container_engine.site
STORE = os.environ.get("RMCTL_DOCKER_STORE")
ENGINE = "docker" if STORE else "podman"
ON_ENGINE = pytest.mark.needs(*CONTAINER_PROGRAMS)
ON_DOCKER = pytest.mark.skipif(not STORE, reason="`./dev night engines` provides Docker")
PLATFORM = f"platform: linux/{architecture()}"
PROJECT = f"""services:
  web: {{image: app, {PLATFORM}, build: {{context: web, target: one, args: [FILE]}}}}
  worker: {{image: app}}
"""
DOCKERFILE = "FROM scratch AS one\nARG FILE\nCOPY $FILE /\nFROM scratch\nCOPY missing /\n"
COPY_PAGE = "FROM scratch\nCOPY page /\n"
OWN_TAG = re.compile(r"rmctl-\d{8}-\d{6}-[0-9a-f]{8}")
# Forwards each connection to a Docker engine's BuildKit, which makes that a builder with the `remote` driver.
SERVE_BUILDER = """
import socket, subprocess, sys
with socket.create_server(sys.argv[1], family=socket.AF_UNIX) as server:
    while True:
        with server.accept()[0] as peer:
            subprocess.Popen(["docker-buildx", "dial-stdio"], stdin=peer, stdout=peer)
"""


class Laptop:
    """The computer that builds. `before` is shell code that runs ahead of each of the engine's commands."""

    def __init__(self, shop, site, directory):
        self.shop = shop
        self.registry = site.registry
        self.apply = f"apply -f compose.yaml --build --registry {site.registry}"
        self.engine = shutil.which(ENGINE)
        self._wrapper = directory / ENGINE
        self.intercept("")

    def intercept(self, before):
        self._wrapper.write_text(f'#!/bin/sh\n{before}\nexec {self.engine} "$@"\n')
        self._wrapper.chmod(0o755)

    def run(self, *arguments):
        return subprocess.run([self.engine, *arguments], capture_output=True, text=True, check=True).stdout

    def deploy(self):
        result = self.shop.rmctl(self.apply)
        assert result.code == 0, result.err
        return result

    def deployed_files(self, job, bundle="shop", project="default"):
        entries = self.shop.server.get(f"namespaces/{project}/bundles/{bundle}")["spec"]["jobs"]
        name, digest = next(entry["image"] for entry in entries if entry["jobName"] == job).split("@")
        return Repository(*name.split("/", 1)).read_files(digest)


@pytest.fixture(scope="module")
def docker_socket(tmp_path_factory):
    with running_docker(tmp_path_factory.mktemp("docker"), containerd_store=STORE == "containerd") as socket:
        yield socket


@pytest.fixture
def laptop(shop, site, monkeypatch, tmp_path, request):
    for name, value in site.environment.items():
        if name.startswith(("CONTAINERS_", "REGISTRY_")):
            monkeypatch.setenv(name, value)
    programs = tmp_path / "programs"
    programs.mkdir()
    laptop = Laptop(shop, site, programs)
    for program in ("conmon", "runc", "docker-buildx") if STORE else ("conmon", "runc"):
        (programs / program).symlink_to(shutil.which(program))
    if STORE:
        (tmp_path / "config.json").write_text(json.dumps({"cliPluginsExtraDirs": [str(programs)]}))
        monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
        monkeypatch.setenv("DOCKER_HOST", f"unix://{request.getfixturevalue('docker_socket')}")
    monkeypatch.setenv("PATH", str(programs))  # so that the machine's own Docker is not used
    return laptop


def write_all(files):
    for path, text in files.items():
        write(path, text)


def write_site(page):
    write_all({"compose.yaml": f"services: {{web: {{build: ., {PLATFORM}}}}}", "Dockerfile": COPY_PAGE, "page": page})


@ON_ENGINE
def test_the_pushed_digest_is_deployed_and_a_failure_changes_nothing(shop, site, laptop):
    write_all({"compose.yaml": PROJECT, ".env": "FILE=page", "web/Dockerfile": DOCKERFILE, "web/page": "1"})
    assert laptop.deploy().out == "bundle/shop created\n"
    before = shop.spec()
    image = f"{site.registry}/shop/web@{Repository(site.registry, 'shop/web').list_tags()['latest']}"
    assert [job["image"] for job in before["jobs"]] == [image, image]
    assert laptop.deploy().out == "bundle/shop unchanged\n"
    assert shop.rmctl("apply -f compose.yaml").out == "bundle/shop unchanged\n"

    assert f"{ENGINE} login {site.private}" in shop.rmctl(laptop.apply.replace(site.registry, site.private)).err
    Path("web/page").unlink()
    assert f"cannot build web: {ENGINE} exited with" in shop.rmctl(laptop.apply).err
    assert shop.spec() == before
    assert not OWN_TAG.search(laptop.run("images"))


@ON_ENGINE
def test_every_deployed_image_keeps_a_tag_and_latest_need_not_move(shop, site, laptop):
    web, digests = Repository(site.registry, "shop/web"), []
    for page in ("one", "two", "three"):
        write_site(page)
        if page == "three":
            laptop.intercept('case "$*" in push*/shop/web) exit 1;; esac')
        result = laptop.deploy()
        digests.append(shop.spec()["jobs"][0]["image"].partition("@")[2])
    tags = web.list_tags()
    assert tags.pop("latest") == digests[1]
    assert sorted(tags.values()) == sorted(digests)
    assert all(map(OWN_TAG.fullmatch, tags))
    assert f"warning: {web.name} may still name an older image" in result.err
    assert laptop.deployed_files("web") == {"page": "three"}


@ON_ENGINE
def test_a_dockerfiles_shell_decides_whether_the_build_fails(shop, laptop):
    shell = 'SHELL ["/bin/sh", "-o", "pipefail", "-c"]'
    write("Dockerfile", f"FROM {laptop.registry}/shell:1\n{shell}\nRUN false | busybox cat >/asset\n")
    write("compose.yaml", f"services: {{web: {{build: {{network: none}}, {PLATFORM}}}}}")
    if not STORE:
        laptop.run("build", "--network=none", ".")  # the cache has the step as Podman's own format runs it
    result = shop.rmctl(laptop.apply)
    assert f"cannot build web: {ENGINE} exited with" in result.err
    assert shop.stored()[0] == []

    write("Dockerfile", Path("Dockerfile").read_text().replace("false", "true"))
    laptop.deploy()


@ON_ENGINE
def test_a_secret_reaches_only_the_step_that_mounts_it(shop, laptop, tmp_path):
    values = {"npm": "value-from-a-variable", "key": "value-from-a-file"}
    step = "RUN --mount=type=secret,id={0} cd /run/secrets && busybox cat {0} && busybox sha256sum {0} >/{0}"
    web = f"build: {{network: none, secrets: [npm, {{source: other, target: key}}]}}, {PLATFORM}"
    services = f"services: {{web: {{{web}}}, neighbor: {{build: {{dockerfile: Neighbor}}, {PLATFORM}}}}}"
    write(
        "compose.yaml",
        f"{services}\nsecrets: {{npm: {{environment: NPM}}, other: {{file: 'keys/[1]'}}, db: {{file: db}}}}",
    )
    write("db", "value-from-a-service")
    write("Dockerfile", "\n".join([f"FROM {laptop.registry}/shell:1", "COPY . /app", *map(step.format, values)]))
    write_all(
        {".env": f"NPM={values['npm']}", "keys/[1]": values["key"], "keys/1": "", "Neighbor": "FROM scratch\nCOPY . /"}
    )
    write_all({".dockerignore": "/ignored\r\n", "ignored": ""})
    laptop.intercept(f'echo "$@" >>{tmp_path}/arguments')
    result = laptop.deploy()

    files = laptop.deployed_files("web")
    for name, value in values.items():
        assert files[name].split()[0] == hashlib.sha256(value.encode()).hexdigest()
    copied = {".dockerignore", "Dockerfile", "Neighbor", "compose.yaml", "keys/1"}
    assert {name.removeprefix("app/") for name in files if name.startswith("app/")} == copied
    assert laptop.deployed_files("neighbor").keys() == copied
    assert result.err.count("***") == len(values)
    assert shop.stored() == (["shop"], [], ())
    image = f"{laptop.registry}/shop/web"
    places = {
        "layers": "".join(files.values()),
        "metadata": laptop.run("inspect", image) + laptop.run("history", "--no-trunc", image),
        "bundle": json.dumps(shop.server.get("namespaces/default/bundles/shop")),
        "output": result.out + result.err,
        "arguments": (tmp_path / "arguments").read_text(),
    }
    assert [place for place, text in places.items() if "value-from" in text] == []
    assert laptop.deploy().out == "bundle/shop unchanged\n"


@ON_ENGINE
@pytest.mark.night
def test_the_common_keys_take_effect(laptop):
    key = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    cache = f"{laptop.registry}/cache:main"
    build = {
        "ssh": ["default=key"],
        "labels": {"team": "a b"},
        "network": "host",
        "extra_hosts": ["db=192.0.2.1"],
        "shm_size": "96m",
        "platforms": [f"linux/{architecture()}"],
        "cache_from": [cache],
        "cache_to": [] if STORE == "classic" else [f"type=registry,ref={cache}"],  # that store cannot export one
    }
    step = 'test -S "$SSH_AUTH_SOCK" && busybox cat /etc/hosts /proc/mounts >/seen'
    write("Dockerfile", f"FROM {laptop.registry}/shell:1\nRUN --mount=type=ssh {step}\nCOPY . /\n")
    write_all({"compose.yaml": json.dumps({"services": {"web": {"build": build}}}), "key": key.decode()})
    laptop.deploy()
    files = laptop.deployed_files("web")
    assert re.search(r"192\.0\.2\.1\s+db", files["seen"])
    assert re.search("/dev/shm .*size=98304k", files["seen"])
    assert "key" not in files
    assert laptop.run("inspect", "--format={{.Config.Labels.team}}", f"{laptop.registry}/shop/web") == "a b\n"
    assert STORE == "classic" or Repository(laptop.registry, "cache").list_tags()
    assert laptop.deploy().out == "bundle/shop unchanged\n"


def write_base_and_web(*, base="", web="", uses="FROM shop-base"):
    services = f"web: {{build: {{context: web, {web}}}, {PLATFORM}}}, base: {{build: base, {PLATFORM}, {base}}}"
    write_all({"compose.yaml": f"services: {{{services}}}", "base/Dockerfile": COPY_PAGE, "base/page": "ours"})
    write_all({"web/Dockerfile": f"{uses}\nCOPY app /\n", "web/app": "app"})


def compete(laptop, verb):
    """Have another checkout's build take the reusable names before each command with this verb."""
    write_all({"other/Dockerfile": COPY_PAGE, "other/page": "theirs"})
    laptop.run("build", "--tag=other", "other")
    names = ("shop-base", f"{laptop.registry}/shop/base", f"{laptop.registry}/shop/web")
    moves = "; ".join(f"{laptop.engine} tag other {name}" for name in names)
    laptop.intercept(f'case "$*" in *--help) ;; {verb}*) {moves};; esac')


@ON_ENGINE
@pytest.mark.parametrize("verb", ["build", "push"])
def test_a_concurrent_build_reaches_neither_an_image_nor_its_base(laptop, verb):
    write_base_and_web(base="image: shop-base")
    compete(laptop, verb)
    laptop.deploy()
    assert laptop.deployed_files("base") == {"page": "ours"}
    assert laptop.deployed_files("web") == {"page": "ours", "app": "app"}


@ON_ENGINE
@pytest.mark.parametrize(
    "keys",
    [
        {"base": "scale: 0", "web": "pull: true, additional_contexts: [x=service:base]", "uses": "FROM x"},
        {"uses": "ARG V=latest\nFROM shop-base:${V}"},
        pytest.param({"uses": "FROM scratch\nCOPY --from=shop-base /page /"}, marks=pytest.mark.night),
    ],
)
def test_a_changed_base_is_deployed_and_an_unchanged_one_restarts_nothing(laptop, keys):
    write_base_and_web(**keys)
    laptop.deploy()
    write("base/page", "changed")
    laptop.deploy()
    assert laptop.deployed_files("web") == {"page": "changed", "app": "app"}
    assert laptop.deploy().out == "bundle/shop unchanged\n"


@ON_ENGINE
@pytest.mark.skipif(bool(STORE), reason="it needs Podman")
def test_podman_builds_if_docker_has_no_daemon_and_none_is_named(shop, laptop, monkeypatch, tmp_path):
    docker = tmp_path / "programs" / "docker"
    docker.write_text("#!/bin/sh\necho 'Cannot connect to the Docker daemon' >&2\nexit 1\n")
    docker.chmod(0o755)
    write_site("one")
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/missing.sock")
    assert "docker exited with 1" in shop.rmctl(laptop.apply).err

    monkeypatch.delenv("DOCKER_HOST")
    laptop.deploy()
    assert laptop.deployed_files("web") == {"page": "one"}


@ON_ENGINE
@pytest.mark.night
def test_no_cache_builds_anew(laptop):
    write_site("one")
    laptop.deploy()
    write("compose.yaml", f"services: {{web: {{build: {{no_cache: true}}, {PLATFORM}}}}}")
    assert laptop.deploy().out.startswith("bundle/shop configured")


@ON_ENGINE
@ON_DOCKER
def test_the_legacy_builder_uses_the_new_base_or_fails(shop, laptop, monkeypatch):
    monkeypatch.setenv("DOCKER_BUILDKIT", "0")
    write_base_and_web()
    laptop.deploy()
    assert laptop.deployed_files("web") == {"page": "ours", "app": "app"}
    compete(laptop, "build")
    assert 'another build has replaced "shop-base"' in shop.rmctl(laptop.apply).err
    assert laptop.deployed_files("web") == {"page": "ours", "app": "app"}


@ON_ENGINE
@ON_DOCKER
def test_another_builder_deploys_its_own_result(other_builder, laptop, monkeypatch):
    write_base_and_web()
    laptop.deploy()
    write("base/page", "changed")
    socket = other_builder.with_name("builder.sock")
    environment = os.environ | {"DOCKER_HOST": f"unix://{other_builder}"}
    with running_process([sys.executable, "-c", SERVE_BUILDER, str(socket)], environment, socket.with_name("proxy")):
        until(socket.exists)
        laptop.run("buildx", "create", "--name=other", "--driver=remote", f"unix://{socket}")
        monkeypatch.setenv("BUILDX_BUILDER", "other")
        assert re.search("Driver: +remote", laptop.run("buildx", "inspect"))
        laptop.deploy()
    assert laptop.deployed_files("web") == {"page": "changed", "app": "app"}


@pytest.fixture
def other_builder(tmp_path_factory):
    with running_docker(tmp_path_factory.mktemp("builder"), containerd_store=True) as socket:
        yield socket


@ON_ENGINE
@pytest.mark.night
@pytest.mark.timeout(600)
def test_ten_concurrent_applies_from_two_checkouts_each_deploy_their_own_content(shop, laptop):
    for checkout in ("a", "b"):
        services = f"web: {{build: {{context: web, args: [N]}}, {PLATFORM}}}, base: {{build: base, {PLATFORM}}}"
        write(f"{checkout}/compose.yaml", f"name: shop\nservices: {{{services}}}")
        write_all({f"{checkout}/base/Dockerfile": COPY_PAGE, f"{checkout}/base/page": checkout})
        write(f"{checkout}/web/Dockerfile", "FROM shop-base\nARG N\nCOPY Dockerfile /$N\n")
    rmctl = [sys.executable, "-m", "rmctl", "--server", f"http://127.0.0.1:{shop.server.port}", *laptop.apply.split()]

    def start(checkout, project):
        return subprocess.Popen(
            [*rmctl, "-n", project], cwd=checkout, env=os.environ | {"N": project}, stderr=subprocess.PIPE, text=True
        )

    keys = [(checkout, f"{checkout}{number}") for checkout in ("a", "b") for number in range(5)]
    runs = {key: start(*key) for key in keys}
    errors = {key: run.communicate()[1] for key, run in runs.items()}
    for key in keys:
        # The registry rewrites a layer's link file in place, so another push of that layer can find it empty.
        if runs[key].returncode and re.search("blob unknown to registry|digest invalid", errors[key]):
            runs[key] = start(*key)
            errors[key] = runs[key].communicate()[1]
    for (checkout, project), run in runs.items():
        assert run.returncode == 0, errors[checkout, project]
        files = laptop.deployed_files("web", project=project)
        assert (files.keys(), files["page"]) == ({"page", project}, checkout)


@pytest.mark.parametrize(
    ("image", "registry", "warns"),
    [
        ("a.invalid/app", "b.invalid", True),
        ("a.invalid/upstream/app", "a.invalid/me", True),
        ("docker.io/me/app", "b.invalid", True),
        ("a.invalid/app", "docker.io", True),
        ("a.invalid/me/app:1", "a.invalid/me", False),
        ("docker.io/me/app", "index.docker.io/me", False),
    ],
)
def test_an_image_outside_the_registry_flag_gets_a_warning(shop, monkeypatch, tmp_path, image, registry, warns):
    monkeypatch.setenv("PATH", str(tmp_path))
    write("compose.yaml", f"services: {{web: {{build: ., image: '{image}'}}}}")
    apply = f"apply -f compose.yaml --build --registry {registry}"
    assert (f"warning: --build pushes to {image}, which `image` names" in shop.rmctl(apply).err) == warns


def test_nothing_is_built_without_an_explicit_registry_or_with_unknown_keys(shop, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    for service, flags, problem in [
        ("build: ., image: team/app", "--build", "has no registry to push to"),
        ("build: ., image: localhost/app", "--build", "has no registry to push to"),
        ("build: .", "--build --registry team", "--registry: expected HOST[/PATH]"),
        ("build: .", "--build --registry https://a.invalid", "--registry: expected HOST[/PATH]"),
        ("build: {tags: [a]}", "--build --registry a.invalid", "build.tags: --build supports only"),
        ("build: {additional_contexts: {a: ../a}}", "--build --registry a.invalid", "supports only service:NAME"),
        ("build: {additional_contexts: [a=service:a]}", "--build --registry a.invalid", "a service that has `build`"),
        ("build: {additional_contexts: [a=service:web]}", "--build --registry a.invalid", "own image: web -> web"),
        ("build: .", "--build --dry-run=server", "cannot be combined with --dry-run"),
    ]:
        write("compose.yaml", f"services: {{web: {{{service}}}}}")
        result = shop.rmctl(f"apply -f compose.yaml {flags}")
        assert result.code == 2
        assert problem in result.err
