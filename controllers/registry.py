"""The built-in controllers and their watch table."""

from __future__ import annotations

from typing import Any

from rmctl.controllers.kinds.address.controller import AddressController
from rmctl.controllers.kinds.alert.controller import AlertController
from rmctl.controllers.kinds.bundle.controller import BundleController
from rmctl.controllers.kinds.drain.controller import DrainController
from rmctl.controllers.kinds.edge import EdgeController
from rmctl.controllers.kinds.interruption import InterruptionController
from rmctl.controllers.kinds.job.controller import JobController
from rmctl.controllers.kinds.migration import MigrationController
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.kinds.node_service import NodeServiceController
from rmctl.controllers.kinds.pool import PoolController
from rmctl.controllers.kinds.reservation.controller import ReservationController
from rmctl.controllers.kinds.route.controller import RouteController
from rmctl.controllers.kinds.schedule import ScheduleController
from rmctl.controllers.kinds.spare_pool.controller import SparePoolController
from rmctl.controllers.kinds.template import TemplateController
from rmctl.controllers.kinds.volume.controller import VolumeController
from rmctl.controllers.kinds.webhook import WebhookController
from rmctl.controllers.runtime.controller import Controller
from rmctl.controllers.runtime.watches import ControllerWatches

CONTROLLERS: tuple[Controller[Any, Any], ...] = (
    PoolController(),
    NodeController(),
    DrainController(),
    InterruptionController(),
    TemplateController(),
    BundleController(),
    JobController(),
    VolumeController(),
    MigrationController(),
    ReservationController(),
    ScheduleController(),
    WebhookController(),
    SparePoolController(),
    AlertController(),
    NodeServiceController(),
    EdgeController(),
    RouteController(),
    AddressController(),
)
WATCHES = ControllerWatches(CONTROLLERS)
"""Every store is opened with this table."""
