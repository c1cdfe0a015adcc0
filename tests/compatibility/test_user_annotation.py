"""The annotation `rmctl/user`, which any operator could set before 0.3.0, does not make anyone a bundle's user."""

from __future__ import annotations

import json

import pytest

from tests.compatibility.releases import output, released
from tests.support.fleet import a_fleet
from tests.support.http_serving import a_document


@pytest.mark.night
@pytest.mark.slow
def test_an_upgrade_grants_no_access_and_the_manifest_still_applies() -> None:
    documents = (a_document("pool", "local"), a_document(name="site", annotations={"rmctl/user": "ana"}))
    manifest = "\n---\n".join(map(json.dumps, documents))
    with a_fleet() as current, released("0.2.0", current) as old:
        old.server()
        output(old, "apply", "-f", "-", stdin=manifest)
        old.stop_processes()

        current.server()
        assert "bundle/site unchanged" in output(current, "apply", "-f", "-", stdin=manifest)
        metadata = json.loads(output(current, "get", "bundle/site", "-o", "json"))["metadata"]
        assert (metadata.get("user"), metadata["annotations"]) == (None, {"rmctl/former-user": "ana"})
