"""Signs webhook deliveries as GitHub does."""

from __future__ import annotations

import hashlib
import hmac

SECRET = "correct horse"


def github(body: bytes, secret: str = SECRET) -> dict[str, str]:
    return {"x-hub-signature-256": "sha256=" + hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()}
