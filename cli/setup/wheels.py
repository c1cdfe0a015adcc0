"""Selects the dependencies' wheels for a host."""

from __future__ import annotations

import re
from collections.abc import Iterable

from rmctl.cli.setup.host.facts import Python
from rmctl.cli.setup.host.releases import normalize_name

PIN = re.compile(r"^([\w.-]+)(?:\[.*\])?==(\S+)(.*)", re.MULTILINE)
OTHER_PLATFORM = re.compile(r"sys_platform == '(?!linux')")
WHEEL_NAME = re.compile(r"[^-]+-[^-]+(?:-\d[^-]*)?-([^-]+)-([^-]+)-([^-]+)\.whl")


def list_missing_wheels(lock: str, file_names: Iterable[str], python: Python) -> list[str]:
    """Return the requirements without a usable wheel. pip would report only `versions: none`, for the first one."""
    usable = (name.split("-") for name in file_names if is_compatible(name, python))
    available = {f"{normalize_name(name)}=={version}" for name, version, *_ in usable}
    pins = (
        f"{normalize_name(name)}=={version}"
        for name, version, rest in PIN.findall(lock)
        if not OTHER_PLATFORM.search(rest)
    )
    missing = [pin for pin in pins if pin not in available]
    return missing if any(pin.startswith("pip==") for pin in available) else ["pip", *missing]


def is_compatible(file_name: str, python: Python) -> bool:
    match = WHEEL_NAME.fullmatch(file_name)
    if match is None:
        return False
    interpreters, abis, platforms = (set(tags.split(".")) for tags in match.groups())
    own = f"cp3{python.minor}"
    minors = range(python.minor + 1) if "abi3" in abis else (python.minor,)
    systems = ("linux", "manylinux1", "manylinux2010", "manylinux2014")
    glibcs = (f"manylinux_2_{minor}" for minor in range(python.glibc_minor + 1))
    return bool(
        interpreters & {"py3", *(f"cp3{minor}" for minor in minors)}
        and abis & {"none", "abi3", own}
        and platforms & {"any", *(f"{system}_{python.architecture}" for system in (*systems, *glibcs))}
    )
