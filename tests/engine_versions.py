"""Runs the tests that depend on the engine on Docker's two image stores and a current Podman: `./dev night engines`.

Arguments select from `containerd`, `classic` and `podman`. The night runs one of them.

The engines come from Debian's unstable packages. They are unpacked into `.engines`, and nothing is installed on the
machine. Delete that directory to get newer ones. Needs root.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from itertools import chain
from pathlib import Path

from tests.proxy_versions import ROOT, download, output_of

CACHE = ROOT / ".engines"
TESTS = (
    "tests/e2e/agent/containers/test_image_stores.py",
    "tests/e2e/agent/containers/test_spread_network.py",
    "tests/e2e/cli/test_apply_build.py",
    "tests/e2e/traffic/test_edge_only_ports.py",
    "tests/e2e/volumes/test_default_lifetimes.py",
    "tests/e2e/volumes/test_undeclared_data_on_agents.py::test_a_host_directory_ties_a_service_to_its_node",
)
# The patchelf in unstable breaks Go programs. The later release's libraries overwrite the earlier one's.
PACKAGES = {"bookworm": ["patchelf"], "sid": ["docker.io", "docker-cli", "docker-buildx", "podman"]}
PROGRAMS = ("dockerd", "docker", "docker-proxy", "containerd", "containerd-shim-runc-v2", "podman", "docker-buildx")
DOCKER_STORES = {"containerd": "containerd", "classic": "classic", "podman": ""}


def main(names: Sequence[str]) -> int:
    programs = ensure_programs()
    print(output_of(programs / "dockerd", "--version"), output_of(programs / "podman", "--version"), sep="", flush=True)
    variables = {"PATH": f"{programs}:{os.environ['PATH']}", "RMCTL_WHOLE": "1", "RMCTL_PODMAN_NETWORK": "netavark"}
    outcomes = {}
    for name in names or DOCKER_STORES:
        command = [sys.executable, "-m", "pytest", "-q", "-n", "0", "--all", *TESTS]
        environment = os.environ | variables | {"RMCTL_DOCKER_STORE": DOCKER_STORES[name]}
        outcomes[name] = (
            "FAILED" if subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode else "ok"
        )
    print("; ".join(f"{name} {outcome}" for name, outcome in outcomes.items()))
    return 1 if "FAILED" in outcomes.values() else 0


def ensure_programs() -> Path:
    """The engines execute themselves again, so a wrapper cannot give them their libraries: they are patched instead."""
    programs, root = CACHE / "programs", CACHE / "files"
    if (programs / PROGRAMS[-1]).exists():
        return programs
    for release, packages in PACKAGES.items():
        for package in download(release, packages, CACHE / "apt"):
            output_of("dpkg-deb", "--extract", package, root)
        shutil.rmtree(CACHE / "apt")
    loader = next(root.glob("usr/lib/*-linux-gnu/ld-linux*"))
    patchelf = (loader, "--library-path", loader.parent, root / "usr/bin/patchelf")
    programs.mkdir(exist_ok=True)
    shutil.copy(root / "usr/bin/tini-static", programs / "docker-init")
    for name in PROGRAMS:
        path = next(chain(root.glob(f"usr/*bin/{name}"), root.glob(f"usr/libexec/docker/cli-plugins/{name}")))
        if subprocess.run(["ldd", path], capture_output=True, check=False).stdout.count(b"not found"):
            output_of(*patchelf, "--set-interpreter", loader, "--force-rpath", "--set-rpath", loader.parent, path)
        path.rename(programs / name)
    return programs


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
