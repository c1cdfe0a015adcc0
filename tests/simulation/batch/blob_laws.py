"""The invariant of blobs: none is deleted while a start, a spec or a generation that undo can restore refers to it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import blobs, generations
from tests.simulation.laws import Laws
from tests.simulation.promises import DataLost, Harm

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent


class BlobLaws(Laws):
    def forking(self, agent: SimAgent, command: StartJob) -> None:
        for digest in (file.blob for file in command.files if file.blob):
            with self.world.committed() as tx:
                if not _is_whole(tx, command.project, digest):
                    self.world.fail(DataLost(f"{command.job} starts with a deleted blob"))

    def leftovers(self, tx: Tx) -> Iterator[str | Harm]:
        for bundle in resources.list_all(tx, "bundle"):
            specs = {old.number: old.document for old in generations.of(tx, bundle.uid)}
            for number, spec in (specs | {bundle.generation: bundle.document}).items():
                files = (file for entry in spec["jobs"] for file in entry.get("files", {}).values())
                digests = (file["blob"] for file in files if isinstance(file, dict) and "blob" in file)
                if not all(_is_whole(tx, bundle.project, digest) for digest in digests):
                    yield DataLost(f"generation {number} of {bundle.ref} refers to a deleted blob")


def _is_whole(tx: Tx, project: str, digest: str) -> bool:
    """The content of a simulated blob is its digest."""
    blob = blobs.find(tx, project, digest)
    return blob is not None and blobs.find_chunk(tx, blob, 0) == digest.encode()
