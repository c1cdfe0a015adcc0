"""Every release, with its database schema and agent protocol."""

from __future__ import annotations

from typing import NamedTuple


class Release(NamedTuple):
    """`protocol` is a digest of the protocol's descriptors, which have no comments. `commit` is set on release."""

    version: str
    schema: str
    protocol: str
    commit: str = ""


RELEASES = (
    Release("0.1.0", "0005", "ed058734033f", commit="a5dc986"),
    Release("0.1.0", "0012", "79c0142a1d23", commit="2f846c80"),
    Release("0.2.0", "0014", "3874b9e4637d", commit="2f76bd06"),
    Release("0.3.0", "0016", "5bdbc3b6a261", commit="864079f0"),
    Release("0.4.0", "0020", "1cf96fcc9f5d", commit="b20d4f011"),
    Release("0.5.0", "0021", "103a3a89d478", commit="8907bdf71"),
    Release("0.6.0", "0023", "d050364c83a3", commit="51e40b606"),
    Release("0.7.0", "0025", "d5a017ae7f6a", commit="4bbe958ae"),
    Release("0.8.0", "0027", "5580756eb841"),
)
