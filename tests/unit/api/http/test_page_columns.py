"""Custom kinds are listed with the columns that their definition declares."""

from __future__ import annotations

from contextlib import closing

import pytest
from pydantic import Field

from rmctl import Spec, Status
from rmctl.api.http.pages.lists import list_page, parse_params
from rmctl.api.http.pages.parts.columns import MAX_COLUMNS, find_columns
from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.controllers.registry import WATCHES
from rmctl.resources.kind import KindSchema, Undefined
from rmctl.resources.names import Ref
from rmctl.resources.registry import BY_NAME, define
from rmctl.store import resources
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock


class DeploymentSpec(Spec):
    target_branch: str = Field("main", json_schema_extra={"column": "Branch"})
    secret: str = ""


class DeploymentStatus(Status):
    version: str = Field("", json_schema_extra={"column": "Version"})
    steps: tuple[int, ...] = Field((), json_schema_extra={"column": "Steps"})


def shape(ref: Ref) -> KindSchema:
    parts = {"spec": DeploymentSpec.model_json_schema(), "status": DeploymentStatus.model_json_schema()}
    return KindSchema(ref.kind, "digest", parts)


def test_annotated_fields_become_list_columns(tmp_path):
    kind = define("deployment")
    columns = find_columns(shape, kind, "default")
    assert [column.title for column in columns] == ["Branch", "Version", "Steps"]
    with closing(Store.open(tmp_path, FakeClock(), WATCHES, synchronous="OFF")) as store:
        spec = {"targetBranch": "<b>next</b>"}
        store.write(lambda tx: resources.create(tx, Ref("deployment", "one", "default"), spec))
        with store.read() as tx:
            listing = list_page(tx, StatusIndex().read(tx), kind, parse_params({}), columns)
    assert (listing.named, listing.rows[0].columns) == (("Branch", "Version", "Steps"), ("<b>next</b>", "", ""))


def test_at_most_five_columns_and_none_without_a_definition():
    def many(ref: Ref) -> KindSchema:
        return KindSchema(ref.kind, "", {"spec": {"properties": {f"f{n}": {"column": f"F{n}"} for n in range(9)}}})

    def undefined(ref: Ref) -> KindSchema:
        raise Undefined(ref, "no file")

    assert len(find_columns(many, define("deployment"), "default")) == MAX_COLUMNS
    assert find_columns(undefined, define("deployment"), "default") == ()


@pytest.mark.parametrize("name", ["job", "node"])
def test_built_in_kinds_have_their_own_columns(name):
    assert find_columns(shape, BY_NAME[name], "default") == ()
