"""All routes for operators."""

from __future__ import annotations

from starlette.routing import Route

from rmctl.api.http.operations.backups import BackupRoutes
from rmctl.api.http.operations.diagnosis import DiagnosisRoutes, ReplayRoutes
from rmctl.api.http.operations.drains import DrainRoutes
from rmctl.api.http.operations.effects import EffectRoutes
from rmctl.api.http.operations.exec import ExecRoutes
from rmctl.api.http.operations.hold import HoldRoutes
from rmctl.api.http.operations.interruptions import InterruptionRoutes
from rmctl.api.http.operations.promotion import PromotionRoutes
from rmctl.api.http.operations.reconcile import ReconcileRoutes
from rmctl.api.http.operations.removal import RemovalRoutes
from rmctl.api.http.operations.secrets import SecretRoutes
from rmctl.api.http.operations.undo import UndoRoutes
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Threads


def routes(services: Services, threads: Threads) -> list[Route]:
    """Must come before the routes of resources, which match some of the same paths."""
    return [
        *ReconcileRoutes(threads).routes(),
        *PromotionRoutes(threads).routes(),
        *UndoRoutes(services, threads).routes(),
        *InterruptionRoutes(services, threads).routes(),
        *HoldRoutes(services, threads).routes(),
        *DrainRoutes(services, threads).routes(),
        *EffectRoutes(threads).routes(),
        *RemovalRoutes(threads).routes(),
        *SecretRoutes(services, threads).routes(),
        *ExecRoutes(services, threads).routes(),
        *BackupRoutes(services, threads).routes(),
        *DiagnosisRoutes(services, threads).routes(),
        *ReplayRoutes(services, threads).routes(),
    ]
