"""A proxy never loads a configuration that its checker refuses."""

from __future__ import annotations

import anyio
import pytest

from rmctl.agent.errors import JobRejected
from rmctl.agent.jobs import proxies
from rmctl.agent.start_request import JobFile
from rmctl.resources.records.proxies import CONFIG


@pytest.mark.needs("haproxy", "nginx")
@pytest.mark.parametrize("name", ["haproxy", "nginx"])
def test_a_refused_configuration_leaves_the_old_one(tmp_path, name):
    def write(files):
        for file in files:
            (tmp_path / file.path).write_text(file.text)

    (tmp_path / CONFIG).write_text("old")
    with pytest.raises(JobRejected, match=r"keeps its old configuration.*nonsense"):
        anyio.run(proxies.reconfigure, name, tmp_path, [JobFile(CONFIG, "nonsense;\n")], "2", write, pytest.fail)
    assert (tmp_path / CONFIG).read_text() == "old"
