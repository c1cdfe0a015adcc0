"""The advice for installing an optional feature, which must never name the unrelated `rmctl` on PyPI."""

from __future__ import annotations

import sys
from typing import Literal

from rmctl.resources.installation import RELEASES

Extra = Literal["acme", "aws", "demo", "github", "oci", "postgres"]


def install_hint(extra: Extra) -> str:
    """Return an imperative clause. A plain `pip` is not suggested, because it may belong to another environment."""
    if sys.prefix.startswith(RELEASES) and extra in ("aws", "oci"):
        return "run `rmctl setup` again, which installs what the settings need"
    return (
        f"install the {extra} extra: in a checkout of rmctl, run `pipx install --force '.[{extra}]'` "
        "(add the extras that you already use), "
        f"or `VENV/bin/pip install '.[{extra}]'` for a virtual environment (see docs/install.md#extras)"
    )
