"""The manual's steps for replacing the files that `rmctl run --send` uploaded, against a real API server."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from rmctl.cli.main import main
from tests.support.http_serving import TOKEN, serving


def test_the_exported_bundle_can_be_applied_with_a_corrected_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RMCTL_TOKEN", TOKEN)
    (tmp_path / "code").mkdir()
    script, manifest = tmp_path / "code/fit.sh", tmp_path / "fit.yaml"
    with serving() as served:

        def rmctl(*args: str) -> str:
            code = main(["--server", f"http://127.0.0.1:{served.port}", *args])
            output = capsys.readouterr()
            assert code == 0, output.err
            return output.out

        served.put_pool()
        script.write_text("exit 1")
        rmctl("run", "--detach", "--name=fit", "--array=1-2", "--send", str(script.parent), "--", "sh", "fit.sh")
        (before,) = served.get("namespaces/default/bundles/fit")["spec"]["jobs"]
        script.write_text("exit 0")
        manifest.write_text(re.sub(r"blob: .*", "from: ./code", rmctl("get", "bundle/fit", "-o", "yaml")))
        rmctl("apply", "-f", str(manifest), "--force-conflicts")
        (after,) = served.get("namespaces/default/bundles/fit")["spec"]["jobs"]
    assert after["files"] != before["files"]
    assert {**after, "files": None} == {**before, "files": None}
