"""`doctor` warns about a node whose clock differs from the server's."""

from __future__ import annotations

import math

import pytest

from rmctl.api.agents.clock_skew import SkewEstimate
from rmctl.api.http.operations.diagnosis import describe_agents
from rmctl.cli import diagnosis
from tests.support.builders import a_pool
from tests.support.elastic_fleet import elastic_fleet

NOW = 1_000_000.0


@pytest.mark.parametrize(
    ("skews", "reported"),
    [
        ([0, 0, 0, -20, -12, 0], [0]),
        ([7200, 7201, 7199, 7202, 0, 0, 0], [7201, 0]),
        ([-7200, -7200, -7230, -1], [-7200, 0]),
        ([-NOW, math.nan, math.inf, -NOW], [0]),
    ],
    ids=["delayed", "ahead", "behind", "no time"],
)
def test_only_a_change_of_the_skew_is_reported(skews, reported):
    estimate = SkewEstimate()
    assert [news for skew in skews if (news := estimate.update(NOW + skew, NOW)) is not None] == reported


def test_doctor_names_the_node_until_its_clock_is_corrected(tmp_path, clouds):
    def warnings(seconds):
        fleet.facts.clock_skew("a", seconds)
        findings = diagnosis.agents({"version": "0.5.0", **fleet.store.write(describe_agents)})
        return [finding.told for finding in findings if finding.what == "clock"]

    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("a")
        assert warnings(-7200) == ["nodes differ from the server: a is 2h behind; synchronize the clocks with NTP"]
        assert warnings(0) == []
