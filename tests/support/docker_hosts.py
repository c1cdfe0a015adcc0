"""Gives a site's machines Debian's Docker, which they have no package index to install, and an image to pull."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.lab import ROOT
from tests.support.ssh_hosts import Site

PACKAGES = ("docker.io", "containerd", "tini")
REGISTRY = "203.0.113.254:5000"
IMAGE = f"{REGISTRY}/busybox:1"
GIT_IMAGE = f"{REGISTRY}/git:1"
# The engine stays disabled until `rmctl setup --docker` enables it, which it does not do on a node that has Podman.
UNPACK = f"""set -e
rm -f /usr/bin/podman
ln -sf /srv/shared/docker/usr/*bin/* /usr/local/bin
ln -sf tini-static /usr/local/bin/docker-init
groupadd --system --force docker
mkdir -p /etc/docker
touch /etc/resolv.conf
echo '{{"storage-driver": "vfs", "insecure-registries": ["{REGISTRY}"]}}' >/etc/docker/daemon.json
cat >/etc/systemd/system/docker.service <<END
[Service]
Type=notify
ExecStart=/usr/local/bin/dockerd
TimeoutStartSec=300
Delegate=yes
KillMode=process
[Install]
WantedBy=multi-user.target
END
systemctl daemon-reload
"""
START_REGISTRY = f"""set -e
cat >registry.yaml <<END
version: 0.1
storage: {{filesystem: {{rootdirectory: /var/lib/registry}}}}
http: {{addr: "{REGISTRY}"}}
END
systemd-run --same-dir docker-registry serve registry.yaml
"""
PUSH_IMAGE = f"""set -e
mkdir -p /tmp/image/bin && cd /tmp/image
cp /bin/busybox bin && bin/busybox --install bin
tar -c . | docker import --change 'ENV PATH=/bin' - {IMAGE}
docker push {IMAGE}
"""
PUSH_GIT_IMAGE = f"""{PUSH_IMAGE}
cp /usr/bin/git bin
cp --parents $(ldd bin/git | grep -o '/[^ ]*') .
tar -c . | docker import --change 'ENV PATH=/bin' - {GIT_IMAGE}
docker push {GIT_IMAGE}
"""
"""Pushes both images."""


def offer_docker(site: Site) -> None:
    """Also start the laptop's registry. Any machine whose engine is running can fill it with PUSH_IMAGE."""
    shutil.copytree(_ensure_programs(), site.shared / "docker", symlinks=True)
    for name, machine in site.machines.items():
        machine.ok("root", START_REGISTRY if name == "laptop" else UNPACK)


def _ensure_programs() -> Path:
    cached = ROOT / ".engines/debian"
    if not cached.exists():
        with tempfile.TemporaryDirectory() as scratch:
            subprocess.run(["apt-get", "download", "-qq", *PACKAGES], cwd=scratch, check=True)
            for package in Path(scratch).glob("*.deb"):
                subprocess.run(["dpkg-deb", "--extract", package, "files"], cwd=scratch, check=True)
            cached.parent.mkdir(exist_ok=True)
            shutil.move(Path(scratch, "files"), cached)
    return cached
