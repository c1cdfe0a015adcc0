"""Checks the edge's generated files with old and new versions of its programs: `./dev night proxies`.

The programs come from the machine's Debian mirror and, if micromamba is installed, from conda-forge. They are unpacked
into `.proxies`, and nothing is installed on the machine. Delete that directory to get newer ones.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CACHE = ROOT / ".proxies"
TESTS = ("tests/unit/controllers/providers/test_proxy_settings.py", "tests/unit/agent/test_program_versions.py")
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
# Debian 11 has the same nginx as Ubuntu 22.04. Its HAProxy is too old, so the machine's own is the oldest one tested.
DEBIAN = {
    "bullseye": {"nginx": "nginx-core", "keepalived": "keepalived"},
    "trixie": {"haproxy": "haproxy", "nginx": "nginx libnginx-mod-stream", "keepalived": "keepalived"},
}


def main() -> int:
    directories = [ensure_debian(release) for release in DEBIAN]
    if shutil.which("micromamba"):
        directories.append(ensure_conda_nginx())
    outcomes = {}
    for directory in directories:
        programs = sorted((directory / "wrappers").iterdir())
        banners = "; ".join(output_of(program, "-v").partition("\n")[0] for program in programs)
        print(f"{directory.name}: {banners}", flush=True)
        variables = {"PATH": f"{directory}/wrappers:{os.environ['PATH']}", "RMCTL_NGINX_MODULES": str(directory)}
        command = [sys.executable, "-m", "pytest", "-q", "-n", "0", *TESTS]
        result = subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=False)
        outcomes[directory.name] = "FAILED" if result.returncode else "ok"
    print(", ".join(f"{name} {outcome}" for name, outcome in outcomes.items()))
    return 1 if "FAILED" in outcomes.values() else 0


def ensure_debian(release: str) -> Path:
    """Unpack the programs with all of their libraries, and run them through that release's own dynamic loader."""
    directory = CACHE / release
    if (directory / "wrappers").exists():
        return directory
    root, programs = directory / "files", DEBIAN[release]
    for package in download(release, " ".join(programs.values()).split(), directory / "apt"):
        output_of("dpkg-deb", "--extract", package, root)
    shutil.rmtree(directory / "apt")
    libraries = [*root.glob("lib/*-linux-gnu"), *root.glob("usr/lib/*-linux-gnu")]
    loader = next(path for library in libraries for path in library.glob("ld-linux*"))
    start = f"{loader} --library-path {':'.join(map(str, libraries))}"
    commands = {name: f"{start} {root}/usr/sbin/{name}" for name in programs}
    if "haproxy" in commands:  # it executes its argv[0] again
        commands["haproxy"] = f'{start} --argv0 "$0" {root}/usr/sbin/haproxy'
    # keepalived 2.3 does not start without a file from its own /etc.
    mount = f"mount --bind {root}/etc/keepalived /etc/keepalived"
    commands["keepalived"] = f"""unshare -rm sh -c '{mount} && exec "$@"' sh {commands["keepalived"]}"""
    write_wrappers(directory, commands)
    return directory


def download(release: str, packages: list[str], state: Path) -> list[Path]:
    """Use apt with a state of its own, in which no package is installed."""
    mirrors = output_of("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    if not mirrors:
        raise SystemExit("apt knows no Debian mirror: run `apt-get update`")
    for name in ("lists/partial", "archives/partial"):
        (state / name).mkdir(parents=True, exist_ok=True)
    (state / "status").touch()
    (state / "sources.list").write_text(f"deb [signed-by={KEYRING}] {mirrors[0]} {release} main\n")
    settings = {
        "Dir::State": state,
        "Dir::State::status": state / "status",
        "Dir::Cache": state,
        "Dir::Etc::sourcelist": state / "sources.list",
        "Dir::Etc::sourceparts": "-",
        "Acquire::Languages": "none",
    }
    apt = ["apt-get", *(f"--option={name}={value}" for name, value in settings.items())]
    output_of(*apt, "update")
    output_of(*apt, "install", "--yes", "--download-only", "--no-install-recommends", *packages)
    return sorted(state.glob("archives/*.deb"))


def ensure_conda_nginx() -> Path:
    """conda-forge has the latest nginx, but neither HAProxy nor keepalived."""
    directory = CACHE / "conda-forge"
    if not (directory / "wrappers").exists():
        channel = ("--override-channels", "--channel", "conda-forge")
        output_of("micromamba", "create", "--yes", "--prefix", directory / "files", *channel, "nginx")
        # As root, this build would switch to the group `nobody`, which Debian lacks.
        write_wrappers(directory, {"nginx": f"{directory}/files/sbin/nginx -g 'user nobody nogroup;'"})
    return directory


def write_wrappers(directory: Path, commands: dict[str, str]) -> None:
    """Also write the file that loads this nginx's stream module instead of the machine's."""
    module = next(directory.glob("files/**/nginx/modules/ngx_stream_module.so"))
    (directory / "stream.conf").write_text(f"load_module {module};\n")
    (directory / "wrappers").mkdir()
    for name, command in commands.items():
        (directory / "wrappers" / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        (directory / "wrappers" / name).chmod(0o755)


def output_of(*command: str | Path) -> str:
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if result.returncode:
        raise SystemExit(f"{result.stdout}{command[0]} failed with exit code {result.returncode}")
    return result.stdout


if __name__ == "__main__":
    sys.exit(main())
