"""`ending_of` gives one answer for a job's model and for its document."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.resources.kinds.job import Blocker, JobStatus
from rmctl.resources.kinds.job_fields.control import Cancellation, Control
from rmctl.resources.status.endings import Ending, ending_of
from rmctl.resources.wire import to_wire
from tests.support.job_stage import a_job

CANCELLATION = Cancellation(at=1.0, by="ana")


@pytest.mark.parametrize(
    ("status", "ending"),
    [
        ({"phase": "running"}, None),
        ({"phase": "dormant"}, None),
        ({"phase": "stopping", "cancellation": CANCELLATION}, None),
        ({"phase": "completed"}, Ending("succeeded", is_final=True)),
        ({"phase": "completed", "ended": True}, Ending("expired", is_final=True)),
        ({"phase": "completed", "blocker": Blocker(reason="Exited", message="")}, Ending("exited", is_final=True)),
        ({"phase": "dropped", "ended": True}, Ending("failed", is_final=True)),
        ({"phase": "dropped", "cancellation": CANCELLATION}, Ending("cancelled", is_final=True)),
        ({"phase": "dropped", "requests": (Control(action="requeue"),)}, Ending("failed", is_final=False)),
        ({"phase": "completed", "observed_generation": 1}, Ending("succeeded", is_final=False)),
    ],
)
def test_a_model_and_its_document_have_the_same_ending(status, ending):
    job = replace(a_job(), generation=2, status=JobStatus(**{"observed_generation": 2, **status}))
    assert (ending_of(job), ending_of(to_wire(job))) == (ending, ending)
