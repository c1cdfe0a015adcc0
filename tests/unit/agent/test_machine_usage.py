"""The agent's measurement of its whole machine."""

from __future__ import annotations

from rmctl.agent.hardware.machine_usage import MachineMeter


def test_a_disk_that_cannot_be_read_is_left_out(tmp_path):
    whole, partial = MachineMeter(tmp_path).measure(), MachineMeter(tmp_path / "missing").measure()
    assert whole.disk_total_bytes > 0
    assert partial.disk_total_bytes == 0
    assert 0 < partial.memory_bytes < partial.memory_total_bytes
