"""A job field cannot exist without saying when a change takes effect, and what an undo does with it."""

from __future__ import annotations

from typing import Annotated

import pytest
from pydantic import create_model

from rmctl.resources.field_uses import Use
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_entry import EntryFields, JobEntry, Requirements, Work
from rmctl.resources.kinds.node_service import NodeServiceSpec
from rmctl.resources.kinds.template import TemplateSpec


@pytest.mark.parametrize(
    "model", [Work, EntryFields, JobEntry, JobSpec, Requirements, BundleSpec, NodeServiceSpec, TemplateSpec]
)
def test_a_field_without_a_use_fails_when_its_model_is_defined(model):
    with pytest.raises(TypeError, match=r"Extended\.novel does not say when a change takes effect"):
        create_model("Extended", __base__=model, novel=(int, 0))


def test_a_declared_field_joins_the_selections_that_match_it():
    extended = create_model("Extended", __base__=JobEntry, paid_until=(Annotated[int, Use("live", "keep")], 0))
    assert extended.keys_where(lambda use: use.undo == "keep") == {"endDateTime", "paidUntil"}


def test_a_job_has_every_field_that_is_copied_from_its_entry():
    assert JobEntry.attributes_where(lambda use: use.copied) - JobSpec.model_fields.keys() == set()
