"""A web app: from a directory with a Dockerfile to HTTPS, an update, a replaced node and an undo."""

from __future__ import annotations

import json

import pytest

from tests.support.container_engine import ENGINE, HTPASSWD, PASSWORD, STORAGE, USER
from tests.support.container_nodes import NETWORK_PROGRAMS
from tests.support.journeys import MARKS, Journey, a_journey
from tests.support.site_services import start_pebble
from tests.support.waiting import until

pytestmark = [*MARKS, pytest.mark.needs(*NETWORK_PROGRAMS, "docker-registry", "haproxy", "nginx", "curl", "pebble")]
SETTINGS = ENGINE.replace('netns = "host"', "pids_limit = 0").replace('"cni"', '"netavark"')
CONFIGURE_PODMAN = f"""set -e
echo 203.0.113.1 registry.example.com blog.example.com >>/etc/hosts
touch /etc/resolv.conf
echo '{SETTINGS.format(directory="/var/lib/podman")}' >/etc/containers/containers.conf
echo '{STORAGE.format(directory="/var/lib/podman")}' >/etc/containers/storage.conf
mkdir -p /etc/containers/certs.d/registry.example.com /run/podman /run/lock
tee /etc/root.crt >/etc/containers/certs.d/registry.example.com/ca.crt
"""
START_PODMAN = "systemd-run -p Delegate=yes podman system service --time=0 unix:///run/podman/podman.sock"
PODMAN_AS_DOCKER = """set -e
printf 'Defaults umask=022\\nops ALL=NOPASSWD: /usr/bin/podman\\n' >>/etc/sudoers
printf '#!/bin/sh\\nexec sudo podman "$@"\\n' | install /proc/self/fd/0 /usr/local/bin/docker
"""
# Debian's build of the same program stands in for the public image.
IMPORT_REGISTRY = """set -e
mkdir -p /tmp/image/bin && cd /tmp/image
cp /usr/bin/docker-registry bin/registry
cp --parents $(ldd bin/registry | grep -o '/[^ ]*') .
cp /bin/busybox bin && bin/busybox --install bin
tar -c . | podman import --change 'ENV PATH=/bin' - docker.io/library/registry:2
"""
DOCKERFILE = """FROM scratch
COPY busybox /bin/
COPY index.html /site/
CMD ["/bin/busybox", "sh", "-c", "/bin/busybox sleep 4; exec /bin/busybox httpd -f -h /site"]
"""
BUILD = "rmctl apply -f compose.yaml --build --registry registry.example.com"
OLD_BUILD, NEW_BUILD = "rmctl-20270101-000000-0000000a", "rmctl-20270101-000000-0000000b"
TAGS = "/var/lib/registry/docker/registry/v2/repositories/blog/web/_manifests/tags"
AGE_TAGS = f"find {TAGS} -name link -exec touch -d 2020-01-01 '{{}}' +"
LIST_TAGS = f"rmctl exec registry/registry -- ls {TAGS}"


def test_web_app() -> None:
    with a_journey("a", "b", "c") as journey:
        acme = prepare(journey)
        journey.run("rmctl setup root@a --edge a")
        journey.run(f"rmctl patch edge/edge --type merge --patch '{json.dumps({'spec': {'acme': acme}})}'")
        journey.follow("compose.md", "Run your own registry", {"htpasswd -nB deploy": f"echo '{HTPASSWD.strip()}'"})
        assert journey.site["b"].ok("root", "curl -so /dev/null -w '%{http_code}' 10.77.0.1:5000/v2/") == "401"

        journey.run("rmctl setup root@a root@b && rmctl cordon a")
        typed = {
            "docker login": f"echo {PASSWORD} | docker login -u {USER} --password-stdin",
            "rmctl secret set": f"echo {USER}:{PASSWORD} | rmctl secret set",
        }
        journey.follow("compose.md", "Build from source", typed)
        assert visit(journey) == "one\n"

        for tag in ("latest", "v1", OLD_BUILD):
            push_undeployed(journey, tag)
        journey.run(f"echo two >index.html; {BUILD} --wait --undo-on-failure")
        assert visit(journey) == "two\n"
        assert "keeping sha256:" in journey.run("rmctl apply -f compose.yaml --wait 2>&1").out
        journey.run(f"rmctl exec registry/registry -- {AGE_TAGS}")
        push_undeployed(journey, NEW_BUILD)
        tags = set(journey.run(LIST_TAGS).out.split())
        assert journey.run("sh examples/17-registry/prune.sh").out.count("removed ") == 2  # with the former `latest`
        assert set(journey.run(LIST_TAGS).out.split()) == tags - {OLD_BUILD}

        journey.run("rmctl setup root@a root@c && rmctl drain b")
        journey.site.power_off("b")
        assert visit(journey) == "two\n"
        journey.run("rmctl undo bundle/blog --wait")
        assert visit(journey) == "one\n"


def prepare(journey: Journey) -> dict[str, object]:
    """Provide DNS, container engines, the source code and a certificate authority, whose settings are returned."""
    site = journey.site
    authority = start_pebble(site["a"])
    for name, machine in site.machines.items():
        machine.ok("root", CONFIGURE_PODMAN, authority.root)
        if name != "laptop":
            machine.ok("root", START_PODMAN)
            until(lambda machine=machine: machine.run("root", "chmod 666 /run/podman/podman.sock").code == 0)
    site["laptop"].ok("root", PODMAN_AS_DOCKER)
    site["a"].ok("root", IMPORT_REGISTRY)
    journey.run("cp -r /bin/busybox /srv/checkout/examples .; echo one >index.html; cat >Dockerfile", DOCKERFILE)
    return authority.acme


def push_undeployed(journey: Journey, tag: str) -> None:
    image = f"registry.example.com/blog/web:{tag}"
    journey.run(f"echo {tag} >index.html; docker build -t {image} . && docker push {image}")


def visit(journey: Journey) -> str:
    journey.run("rmctl wait route/blog.example.com")
    return journey.run("curl -fsS --cacert /etc/root.crt https://blog.example.com").out
