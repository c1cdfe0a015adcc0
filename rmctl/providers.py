"""The public API for writing a provider file, which lets elastic tiers launch instances in any cloud.

The file defines these functions, of which `console` is optional:

    def launch(config: Config, request: Launch) -> Instance: ...
    def list_instances(config: Config, region: str) -> Iterable[Instance]: ...
    def terminate(config: Config, region: str, id: str, force: bool) -> None: ...
    def console(config: Config, region: str, id: str) -> str: ...

If the cloud bills every started hour, or another period, in full, the file also sets `BILLING_PERIOD_SECONDS = 3600`.
"""

from rmctl.controllers.providers.machines.provider_api import Config, Instance, Launch, Refused

__all__ = ["Config", "Instance", "Launch", "Refused"]
