"""restic repositories that open quickly, and an S3 server on loopback."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from hashlib import scrypt, sha256
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

PASSWORD = "correct horse"
CHUNKER_POLYNOMIAL = "3da3358b4dc173"
MASTER_KEY = os.urandom(64)


def create_repository(path: Path) -> None:
    """Like `restic init`, whose key costs every later command half a second of CPU time."""
    for name in ("data", "index", "keys", "locks", "snapshots"):
        (path / name).mkdir(parents=True)
    master, salt = MASTER_KEY, os.urandom(64)
    secret = {"encrypt": _base64(master[:32]), "mac": {"k": _base64(master[32:48]), "r": _base64(master[48:])}}
    sealed = _seal(scrypt(PASSWORD.encode(), salt=salt, n=2, r=1, p=1, dklen=64), secret)
    key = json.dumps({"kdf": "scrypt", "N": 2, "r": 1, "p": 1, "salt": _base64(salt), "data": _base64(sealed)}).encode()
    (path / "keys" / sha256(key).hexdigest()).write_bytes(key)
    config = {"version": 2, "id": os.urandom(32).hex(), "chunker_polynomial": CHUNKER_POLYNOMIAL}
    (path / "config").write_bytes(_seal(master, config))


def add_snapshot(path: Path, at: datetime, host: str, *tags: str) -> str:
    """Add a snapshot to a repository from `create_repository`, and return its short ID. Only the first runs restic."""
    if not (path / "tree").exists():
        command = ["restic", "backup", "--quiet", "--no-cache", "--stdin", "--host=seed", f"--repo={path}"]
        subprocess.run(command, input=b"data", env={**os.environ, "RESTIC_PASSWORD": PASSWORD}, check=True)
        (seed,) = (snapshot for snapshot in snapshots_in(path) if snapshot["hostname"] == "seed")
        (path / "snapshots" / seed["id"]).unlink()
        (path / "tree").write_text(seed["tree"])
    document = {"time": at.isoformat(), "tree": (path / "tree").read_text(), "paths": ["/stdin"], "hostname": host}
    sealed = _seal(MASTER_KEY, document | {"tags": tags})
    (path / "snapshots" / sha256(sealed).hexdigest()).write_bytes(sealed)
    return sha256(sealed).hexdigest()[:8]


def add_lock(path: Path, at: datetime, host: str, *, exclusive: bool = False) -> None:
    """Leave the lock of a restic on another machine in a repository from `create_repository`."""
    sealed = _seal(MASTER_KEY, {"time": at.isoformat(), "exclusive": exclusive, "hostname": host, "pid": 1})
    (path / "locks" / sha256(sealed).hexdigest()).write_bytes(sealed)


def _seal(key: bytes, document: object) -> bytes:
    nonce = os.urandom(16)
    text = Cipher(algorithms.AES(key[:32]), modes.CTR(nonce)).encryptor().update(json.dumps(document).encode())
    pad = Cipher(algorithms.AES(key[32:48]), modes.CTR(nonce)).encryptor().update(bytes(16))
    return nonce + text + Poly1305.generate_tag(key[48:] + pad, text)


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


def snapshots_in(path: Path) -> list[dict]:
    command = ["restic", "snapshots", "--json", "--no-lock", "--no-cache", f"--repo={path}"]
    return json.loads(subprocess.check_output(command, env={**os.environ, "RESTIC_PASSWORD": PASSWORD})) or []


def damage_packs(path: Path, min_bytes: int = 0) -> None:
    for pack in (path / "data").glob("*/*"):
        data = pack.read_bytes()
        if len(data) < min_bytes:
            continue
        pack.chmod(0o600)
        pack.write_bytes(data[:20] + bytes([data[20] ^ 1]) + data[21:])


@contextmanager
def an_s3_server(port: int = 0) -> Iterator[str]:
    """Yield the URL of a moto server. It refuses the access key `wrong`, and `*-abroad` outside eu-west-1.

    With the key `cut-off`, the connection ends partway through every large download.
    """
    from moto.moto_server.werkzeug_app import create_backend_app
    from werkzeug.serving import make_server

    moto = create_backend_app("s3")

    def authorize(request: dict[str, Any], start_response: Any) -> Any:
        signature, bucket = request.get("HTTP_AUTHORIZATION", ""), request["PATH_INFO"].split("/")[1]
        if "Credential=wrong/" in signature:
            code, message = "InvalidAccessKeyId", "The access key is unknown"
        elif ("/eu-west-1/" if bucket.endswith("-abroad") else "/us-east-1/") not in signature:
            code, message = "SignatureDoesNotMatch", "The region must be specified"
        elif "Credential=cut-off/" in signature:
            return [b"".join(moto(request, start_response))[:10_000]]
        else:
            return moto(request, start_response)
        start_response("403 Forbidden", [])
        return [f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()]

    server = make_server("127.0.0.1", port, authorize, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.port}"
    finally:
        server.shutdown()
        server.server_close()


if __name__ == "__main__":
    with an_s3_server(int(sys.argv[1])):
        threading.Event().wait()
