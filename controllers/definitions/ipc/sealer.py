"""Creates and opens seals, with a key that is derived from the one in `secrets/key`."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING

from rmctl.resources.seals import END, KEY_ID_LENGTH, MARK, shown_as
from rmctl.resources.secret_forms import MASK

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV


class Sealer:
    """Encrypts deterministically, so that an unchanged status compares equal and is not written again.

    Text that only looks like a seal lacks this key's ID, which no reader gets to see, and is left as it is.
    """

    def __init__(self, derive: Callable[[str], str]) -> None:
        """`derive` is `SecretFiles.derive`. It is not called until a seal is needed."""
        self._derive = derive

    @cached_property
    def prefix(self) -> str:
        return MARK + self._derive("\0seal id")[:KEY_ID_LENGTH]

    def seal(self, text: str) -> str:
        return self.prefix + self._cipher.encrypt(text.encode(errors="surrogatepass"), None).hex() + END

    def open(self, text: str, on_value: Callable[[str], object] = str) -> str:
        """Replace each seal with its value, and pass that to `on_value`. A truncated seal becomes MASK."""
        if MARK not in text:
            return text
        from cryptography.exceptions import InvalidTag  # noqa: PLC0415

        def open_one(seal: re.Match[str]) -> str:
            try:
                value = self._cipher.decrypt(bytes.fromhex(seal[1]), None).decode(errors="surrogatepass")
            except (InvalidTag, ValueError):
                return shown_as(seal)
            on_value(value)
            return value

        return self._pattern.sub(open_one, text)

    def hide(self, text: str) -> str:
        return self._pattern.sub(shown_as, text) if MARK in text else text

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        return re.compile(f"{self.prefix}([0-9a-f]*){END}?")

    @cached_property
    def _cipher(self) -> AESSIV:
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # noqa: PLC0415  most servers never need it

        return AESSIV(bytes.fromhex(self._derive("\0seals")))


class KeylessSealer(Sealer):
    """Masks for good. It serves runners that only check a file, without a server's store."""

    def __init__(self) -> None:
        super().__init__(lambda _: "0" * 64)

    def seal(self, text: str) -> str:  # noqa: ARG002
        return MASK
