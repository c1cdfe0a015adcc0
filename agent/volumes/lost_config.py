"""Recognizes a remote restic repository that has lost its `config` file, for volumes and for the server.

Before 0.17, `restic init` adds a second master key to such a repository, and no restic command can list it. So its
files are listed directly. If that fails, the decision is left to restic.
"""

from __future__ import annotations

import hmac
import posixpath
import re
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from hashlib import sha256
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from urllib.parse import quote

import structlog

CONFIG = "config"
PATHS = (CONFIG, "keys/", "snapshots/")
DEFAULT_REGION = "us-east-1"
TIMEOUT_SECONDS = 10.0
MAX_RESPONSE_BYTES = 64 * 1024
KEY = re.compile(r"<Key>([^<]*)</Key>")
REGION = re.compile(r"<Region>([\w-]+)</Region>")
AWS_HOST = re.compile(r"s3[\w.-]*\.amazonaws\.com")

log = structlog.get_logger()


@dataclass(frozen=True)
class Credentials:
    access_key: str
    secret_key: str = field(repr=False)
    session_token: str = field(default="", repr=False)


@dataclass(frozen=True)
class Bucket:
    host: str
    name: str
    has_tls: bool
    region: str


def sftp_listing(url: str) -> tuple[str, str]:
    """Return the destination and the batch of commands for `sftp -b`. The URL has passed `check_repository`."""
    _, destination, directory = url.split(":", 2)
    return destination, "".join(f"-ls -1 {posixpath.join('.', directory, path)}\n" for path in PATHS)


def is_lost_on_sftp(printed: str) -> bool:
    """Judge the output of that batch, in which sftp repeats each command."""
    return _is_lost([line for line in printed.splitlines() if line and not line.startswith("sftp>")])


def is_lost_on_s3(url: str, credentials: Credentials, region: str = "") -> bool:
    location = url.removeprefix("s3:")
    host, _, path = location.rpartition("://")[2].partition("/")
    name, _, directory = posixpath.normpath(path.lstrip("/")).partition("/")
    bucket = Bucket(host, name, has_tls=not location.startswith("http://"), region=region or DEFAULT_REGION)
    prefixes = [posixpath.join(directory, each) for each in PATHS]
    try:
        keys = [key for prefix in prefixes for key in _list_keys(bucket, prefix, credentials)]
    except (OSError, HTTPException, ValueError) as error:
        log.warning("cannot list the backup repository", url=url, error=str(error))
        return False
    config = prefixes[0]
    return _is_lost([key for key in keys if key == config or not (key.startswith(config) or key.endswith("/"))])


def _is_lost(files: Sequence[str]) -> bool:
    return bool(files) and CONFIG not in map(posixpath.basename, files)


def _list_keys(bucket: Bucket, prefix: str, credentials: Credentials) -> list[str]:
    """Return the first two keys, one of which may be a directory marker. A missing bucket has none."""
    query = f"list-type=2&max-keys=2&prefix={quote(prefix, safe='')}"
    status, region, body = _get(bucket, query, credentials)
    if status != 200 and region != bucket.region:
        host = f"s3.{region}.amazonaws.com" if AWS_HOST.fullmatch(bucket.host) else bucket.host
        status, _, body = _get(replace(bucket, host=host, region=region), query, credentials)
    if status not in (200, 404):
        raise HTTPException(f"status {status}")
    return KEY.findall(body) if status == 200 else []


def _get(bucket: Bucket, query: str, credentials: Credentials) -> tuple[int, str, str]:
    """Return the response's status, the region that it names for the bucket, and its body."""
    connect = HTTPSConnection if bucket.has_tls else HTTPConnection
    with closing(connect(bucket.host, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("GET", f"/{bucket.name}?{query}", headers=_sign(bucket, query, credentials))
        response = connection.getresponse()
        body = response.read(MAX_RESPONSE_BYTES).decode(errors="replace")
    region = response.getheader("x-amz-bucket-region") or next(iter(REGION.findall(body)), bucket.region)
    return response.status, region, body


def _sign(bucket: Bucket, query: str, credentials: Credentials) -> dict[str, str]:
    """Return the headers for AWS Signature Version 4. The agent does not depend on an AWS SDK."""
    now, payload = f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}", sha256(b"").hexdigest()
    headers = {"host": bucket.host, "x-amz-content-sha256": payload, "x-amz-date": now}
    if credentials.session_token:
        headers["x-amz-security-token"] = credentials.session_token
    names, scope = ";".join(headers), f"{now[:8]}/{bucket.region}/s3/aws4_request"
    lines = (f"{name}:{value}" for name, value in headers.items())
    request = "\n".join(("GET", f"/{bucket.name}", query, *lines, "", names, payload))
    text = "\n".join(("AWS4-HMAC-SHA256", now, scope, sha256(request.encode()).hexdigest()))
    signature = f"AWS4{credentials.secret_key}".encode()
    for part in (*scope.split("/"), text):
        signature = hmac.digest(signature, part.encode(), "sha256")
    fields = f"Credential={credentials.access_key}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
    return headers | {"authorization": f"AWS4-HMAC-SHA256 {fields}"}
