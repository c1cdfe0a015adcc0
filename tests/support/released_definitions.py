"""Runs the definitions of the custom resources in a released data directory, in the test's process."""

from __future__ import annotations

import shutil
from pathlib import Path

from rmctl.api.http.owners.write_path import ApiWritePath
from rmctl.controllers.definitions.files.loading import load
from rmctl.controllers.definitions.server.reconciler import DefinitionReconciler
from rmctl.resources.names import Ref
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.store import Store
from rmctl.testing import ThreadRunners, _Kinds
from tests.support.fake_environment import FrozenClock
from tests.support.released_data import DATA, write_definition
from tests.support.repository_trial import SHIPPED


class ReleasedDefinitions:
    """Has the kinds `note`, `kiosk` and `stall`, and the shipped ones. `directory` is the data directory."""

    def __init__(self, store: Store, clock: FrozenClock, directory: Path) -> None:
        self._store = store
        self._clock = clock
        project = write_definition(directory, "note").parent
        shutil.copy(DATA / "owner_kind.py.txt", project / "kiosk.resource_manager.py")
        shutil.copy(DATA / "independent_kind.py.txt", project / "stall.resource_manager.py")
        directories = [project, SHIPPED / "resource-managers"]
        definitions = [load(path) for each in directories for path in each.glob("*.resource_manager.py")]
        self._kinds = _Kinds(definitions[0], directories)
        write_path = ApiWritePath(store, SecretFiles(directory / "secrets", clock.token))
        self._reconcilers = {}
        for definition in definitions:
            runners = ThreadRunners(definition, clock)
            reconciler = DefinitionReconciler(store, clock, runners, runners, write_path=write_path)
            self._reconcilers[definition.name] = reconciler

    def run_for(self, seconds: int) -> list[Ref]:
        """Advance the clock, and reconcile the custom resources that become ready. Return them in that order."""
        claimer = self._reconcilers["note"]  # each one claims the keys of every custom kind
        reconciled = []
        with self._kinds.registered():
            for _ in range(seconds):
                self._clock.time += 1
                while claims := self._store.write(lambda tx: claimer.claim_keys(tx, 1)):
                    (claim,) = claims
                    self._reconcilers[claim.ref.kind].run(claim)
                    reconciled.append(claim.ref)
        return reconciled
