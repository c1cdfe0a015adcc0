"""Container engine discovery, registry logins, and image pull progress and errors."""

from __future__ import annotations

import base64
import json
import os
from pathlib import Path
from typing import Any

import pytest

from rmctl.agent.containers.engine import Engine
from rmctl.agent.containers.images import check_engine, list_sockets
from rmctl.agent.containers.logins import find_login
from rmctl.agent.containers.pulls import PullProgress, explain, is_permanent
from rmctl.agent.containers.removal import is_disk_nearly_full
from rmctl.agent.errors import InvalidSettings
from tests.support.fake_engine import FakeDocker, served

SYSTEM_SOCKETS = ["/var/run/docker.sock", "/run/podman/podman.sock"]
ROOTLESS_SOCKETS = ["/run/user/7/docker.sock", "/run/user/7/podman/podman.sock"]
DENIED = (
    "pull access denied for nginx, repository does not exist or may require 'docker login': denied: requested access "
    "to the resource is denied"
)
NEEDS_LOGIN = (
    "docker.io denied access; if the image exists, set the job's container.login, or run `docker login docker.io` or "
    "`podman login docker.io` on the node, as the agent's user"
)


@pytest.mark.parametrize(
    ("setting", "environment", "sockets"),
    [
        ("", {}, SYSTEM_SOCKETS),
        ("", {"XDG_RUNTIME_DIR": "/run/user/7"}, [*ROOTLESS_SOCKETS, *SYSTEM_SOCKETS]),
        ("", {"DOCKER_HOST": "unix:///srv/d.sock"}, ["/srv/d.sock"]),
        ("", {"DOCKER_HOST": "tcp://engine.invalid:2375"}, []),
        ("unix:/srv/e.sock", {"DOCKER_HOST": "unix:///srv/d.sock"}, ["/srv/e.sock"]),
        ("none", {"DOCKER_HOST": "unix:///srv/d.sock"}, []),
    ],
)
def test_engine_precedence_is_setting_then_docker_host_then_default_sockets(
    setting: str, environment: dict[str, str], sockets: list[str]
):
    check_engine(setting)
    assert list_sockets(setting, environment) == tuple(map(Path, sockets))


@pytest.mark.parametrize("setting", ["tcp://engine.invalid:2375", "unix:", "unix:relative", "/srv/e.sock"])
def test_an_engine_that_is_not_a_local_socket_is_rejected(setting: str):
    with pytest.raises(InvalidSettings, match=f'--engine: expected unix:/PATH or none, got "{setting}"'):
        check_engine(setting)


def test_a_login_is_looked_up_by_registry(tmp_path: Path):
    stored = {
        "https://index.docker.io/v1/": {"auth": base64.b64encode(b"ana:hub").decode()},
        "registry.example:5000": {"auth": base64.b64encode(b"ana:a:b").decode()},
        "helper.example": {},
        "https://registry.example:5000": {"auth": base64.b64encode(b"old:old").decode()},
        "https://url.example/v2/": {"auth": base64.b64encode(b"ana:url").decode()},
        "https://other.example.net": {"auth": base64.b64encode(b"ana:net").decode()},
        "shop.azurecr.example": {"auth": base64.b64encode(b"0000:").decode(), "identitytoken": "refresh"},
    }
    (tmp_path / "config.json").write_text(json.dumps({"auths": stored}))

    def login(image: str, directory: Path = tmp_path) -> Any:
        header = find_login(image, {"DOCKER_CONFIG": str(directory)}).header
        return header and json.loads(base64.urlsafe_b64decode(header))

    assert login("nginx") == {"username": "ana", "password": "hub", "serveraddress": "docker.io"}
    assert login("registry.example:5000/shop/api:1") == {
        "username": "ana",
        "password": "a:b",
        "serveraddress": "registry.example:5000",
    }
    assert login("url.example/a") == {"username": "ana", "password": "url", "serveraddress": "url.example"}
    token = {"username": "0000", "password": "", "identitytoken": "refresh"}
    assert login("shop.azurecr.example/a") == {**token, "serveraddress": "shop.azurecr.example"}
    assert [login("helper.example/a"), login("other.example/a"), login("nginx", tmp_path / "none")] == ["", "", ""]


def test_progress_adds_up_the_layers():
    """Uses Docker's event format, in which extracting a layer restarts its byte count."""
    progress = PullProgress()
    for layer, status, current, total in (
        ("a", "Pulling fs layer", None, None),
        ("a", "Downloading", 10_000_000, 40_000_000),
        ("b", "Downloading", 5_000_000, 60_000_000),
        ("b", "Download complete", None, None),
        ("b", "Extracting", 1_000_000, 60_000_000),
    ):
        detail = {} if current is None else {"current": current, "total": total}
        progress.add({"id": layer, "status": status, "progressDetail": detail})
    assert (str(progress), str(PullProgress())) == ("70 of 100 MB", "")


@pytest.mark.parametrize(
    ("error", "message"),
    [
        ("manifest for nginx:1.72 not found: manifest unknown: manifest unknown", "image not found in the registry"),
        ("failed to resolve reference docker.io/library/nginx:1.72: not found", "image not found in the registry"),
        ("Get https://registry-1.docker.io/v2/: dial tcp: no such host", None),
        (DENIED, NEEDS_LOGIN),
        ("write /home/ana/.local/x: disk quota exceeded", "the container engine's disk is full"),
        ("write /var/lib/docker/tmp/x: no space left on device", "the container engine's disk is full"),
        ("open /var/lib/x: permission denied", None),
    ],
)
def test_common_pull_failures_have_specific_messages(error: str, message: str | None):
    assert explain("nginx:1.72", error) == f"nginx:1.72: {message or error}"


@pytest.mark.parametrize("error", [DENIED, "unauthorized: incorrect username or password"])
def test_a_rejected_job_login_is_identified_in_the_error(error: str):
    assert explain("shop.example/api:1", error, has_login=True) == (
        "shop.example/api:1: shop.example rejected the job's container.login: the password is wrong, or the user "
        "cannot pull this image"
    )
    assert explain("nginx:1.72", "manifest unknown", has_login=True) == "nginx:1.72: image not found in the registry"


@pytest.mark.parametrize(
    "error",
    [
        "no matching manifest for linux/arm64/v8 in the manifest list entries",
        "no matching manifest for linux/arm in the manifest list entries: no match for platform in manifest: not found",
        'choosing image instance: no image found in manifest list for architecture arm64, variant "v8", OS linux',
        'choosing image instance: no image found in image index for architecture "arm64", variant "v8", OS "linux"',
    ],
)
def test_an_image_for_another_architecture_is_a_permanent_failure(error: str):
    reason = "nginx:1: the image is not available for this node's CPU architecture"
    assert (is_permanent(error), explain("nginx:1", error)) == (True, reason)


def test_an_expired_login_is_a_permanent_failure():
    error = "reading manifest 1 in shop.example/api: denied: Your authorization token has expired."
    assert is_permanent(error)
    assert explain("shop.example/api:1", error, has_login=True) == (
        "shop.example/api:1: the job's container.login for shop.example has expired; update its secret"
    )
    assert explain("shop.example/api:1", error) == (
        "shop.example/api:1: the node's login for shop.example has expired; run `docker login shop.example` or "
        "`podman login shop.example` on the node, as the agent's user"
    )


@pytest.mark.parametrize(
    ("error", "permanent"),
    [
        ("reading manifest 1 in shop.example/api: denied: User is not allowed to read this repository", True),
        ("unexpected status from HEAD request to https://shop.example/v2/api/manifests/1: 401 Unauthorized", True),
        ("unexpected status from HEAD request to https://shop.example/v2/api/manifests/1: 403 Forbidden", True),
        ("Requesting bearer token: invalid status code from registry 403 (Forbidden)", True),
        ("error from registry: denied\ndenied", True),
        ('Head "https://shop.example/v2/api/manifests/1": denied', True),
        ("unexpected status from GET request to https://shop.example:403/v2/api/manifests/401: 502 Bad Gateway", False),
        ("open /var/lib/x: permission denied", False),
        ("open /var/lib/x: permission denied: try again", False),
    ],
)
def test_a_denial_is_permanent_only_if_it_comes_from_the_registry(error: str, *, permanent: bool):
    assert is_permanent(error) == permanent


@pytest.mark.parametrize("has_containerd_store", [False, True])
def test_containerds_disk_is_watched_if_it_holds_dockers_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_containerd_store: bool
):
    free_blocks = {"/srv/docker": 90, "/var/lib/containerd": 10}
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result((1, 1, 100, *[free_blocks[path]] * 7)))
    docker = FakeDocker()
    docker.has_containerd_store = has_containerd_store
    with served(docker, tmp_path / "s"), Engine(tmp_path / "s") as engine:
        assert is_disk_nearly_full(engine) == has_containerd_store
