"""The format of a seal: the encrypted text that is stored in place of a secret which a definition has written.

A seal is MARK, the ID of its key, the ciphertext and END. It has only lowercase letters and digits, so it is unchanged
by quoting and escaping, and is valid in a condition's reason. A truncated message may end in a seal without END.

A seal without ciphertext stands for no text. It begins each effect's or run's key that contains a seal, so that an
index finds those keys.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from rmctl.resources.secret_forms import MASK

MARK = "rmsealed"
KEY_ID_LENGTH = 12
END = "z"
TAG_BYTES = 16
ANY_SEAL = re.compile(f"{MARK}[0-9a-f]{{{KEY_ID_LENGTH}}}([0-9a-f]*){END}?")


def without_seals(text: str) -> str:
    """Mask whatever looks like a seal. This needs no key, and suits text that no program reads back."""
    return ANY_SEAL.sub(shown_as, text)


def shown_as(seal: re.Match[str]) -> str:
    is_empty = not seal[1] and seal[0].endswith(END)
    return "" if is_empty else MASK


def opened_size(text: str) -> int:
    """Return the text's size in bytes if its seals were opened. Size limits apply to this, as the author sees it."""
    overhead = (len(seal[0]) - max(len(seal[1]) // 2 - TAG_BYTES, 0) for seal in ANY_SEAL.finditer(text))
    return len(text.encode()) - sum(overhead)


def map_strings(value: Any, change: Callable[[str], str]) -> Any:
    """Apply `change` to every string and key in a JSON value."""
    match value:
        case str():
            return change(value)
        case list() | tuple():
            return [map_strings(item, change) for item in value]
        case dict():
            return {change(key): map_strings(item, change) for key, item in value.items()}
        case _:
            return value
