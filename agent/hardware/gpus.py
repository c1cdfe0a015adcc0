"""GPU discovery and health checks, using the NVIDIA Management Library (NVML)."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, TypeVar

import anyio
import anyio.abc
import anyio.to_thread
import structlog

from rmctl.agent.hardware.gpu_devices import Gpu, GpuHealth, MigInstance, devices_of, paths_of
from rmctl.agent.hardware.gpu_usage import GpuMeter
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import MAX_DEVICES, device_to_wire
from rmctl.resources.devices import FOREIGN_USE

POLL_INTERVAL_SECONDS = 5.0
MAX_RETRY_SECONDS = 60.0
TIMEOUT_SECONDS = 20.0
"""Timeout for the initial GPU query. The agent must manage its jobs even if the driver hangs."""
log = structlog.get_logger()
LIBRARY = "libnvidia-ml.so.1"
SYSFS = Path("/sys/bus/pci/devices")
MIG_MINORS = Path("/proc/driver/nvidia-caps/mig-minors")
MAX_EVENTS = 100
UNLISTED = "unlisted"
"""Stands for the GPUs of a driver that is still loading, so that they are hidden from the jobs that start meanwhile."""
APPLICATION_XIDS = frozenset({13, 31, 43, 45, 68, 109})
"""Xid errors that a faulty application causes on a healthy GPU."""
CONTAINED_XIDS = frozenset({63, 94, 154})
"""Xids that leave the GPU usable: a row remapping, an error contained to one application, and a recovery hint."""
WHOLE_GPU = 0xFFFFFFFF
"""The MIG instance ID in events that apply to the whole GPU."""
RECOVERY_ACTIONS = {
    1: "a GPU reset", 2: "a reboot", 3: "a GPU reset after its jobs have exited",
    4: "a GPU reset after its jobs have exited", 5: "an NVLink domain restart", 6: "a bus reset",
    7: "a reboot",
}  # fmt: skip
"""Descriptions of the driver's GPU recovery actions."""
TOPOLOGY_LEVELS = {10: "PIX", 20: "PXB", 30: "PHB", 40: "NODE", 50: "SYS"}
ARCHITECTURES = {
    2: "kepler", 3: "maxwell", 4: "pascal", 5: "volta", 6: "turing", 7: "ampere", 8: "ada", 9: "hopper",
    10: "blackwell", 13: "rubin",
}  # fmt: skip
T = TypeVar("T")


class GpuMonitor:
    """Polls the GPUs and passes them to `report`. After a driver error, the previous report remains in effect.

    `use_meter` receives the means to measure GPU usage, once NVML is available.
    """

    def __init__(self, report: Callable[[list[wire.Device]], None], use_meter: Callable[[GpuMeter], None]) -> None:
        self._report = report
        self._use_meter = use_meter
        self._unhealthy: dict[str, str] = {}
        self._unreadable = False
        self.cuda_indices: dict[str, int | None] = {}
        self.paths: dict[str, tuple[str, ...]] = {}

    async def watch(self, *, task_status: anyio.abc.TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Report GPUs until cancelled. The driver may be installed or loaded at any time.

        Signals startup after the first report, or after TIMEOUT_SECONDS.
        """
        library: Nvml | None = None
        with anyio.move_on_after(TIMEOUT_SECONDS) as timeout:
            library = await self._open()
            if library is not None:
                await self._check(library)
        if timeout.cancelled_caught:
            log.error("the GPU driver timed out; GPUs will be reported when it responds", seconds=TIMEOUT_SECONDS)
        task_status.started()
        delay = POLL_INTERVAL_SECONDS
        while library is None:
            await anyio.sleep(delay)
            library, delay = await self._open(), min(2 * delay, MAX_RETRY_SECONDS)
        while True:
            await anyio.sleep(POLL_INTERVAL_SECONDS)
            await self._check(library)

    async def _open(self) -> Nvml | None:
        try:
            return await anyio.to_thread.run_sync(Nvml.open, abandon_on_cancel=True)
        except NvmlUnavailable as error:
            if not self._unreadable:
                log.error("cannot initialize NVML; retrying", reason=str(error))
            self._unreadable = True
            self.cuda_indices = {UNLISTED: None} if isinstance(error, DriverNotLoaded) else {}
            return None

    async def _check(self, library: Nvml) -> None:
        try:
            gpus = await anyio.to_thread.run_sync(library.list_gpus, abandon_on_cancel=True)
        except NvmlUnavailable as error:
            if not self._unreadable:
                log.error("cannot read the GPUs; keeping the previous list", reason=str(error))
            self._unreadable = True
            return
        self._unreadable = False
        self._use_meter(library.meter)
        self.cuda_indices = {gpu.id: gpu.cuda_index for gpu in gpus}
        self.paths = paths_of(gpus, _read_mig_minors() if any(gpu.mig_instances for gpu in gpus) else "")
        self._log_health(gpus)
        devices = [device_to_wire(device) for device in devices_of(gpus)[:MAX_DEVICES]]
        library.meter.devices = [device.id for device in devices]
        for device in devices:
            if device.id in library.meter.in_foreign_use:
                device.attributes[FOREIGN_USE] = "true"
        self._report(devices)

    def _log_health(self, gpus: Sequence[Gpu]) -> None:
        listed: list[Gpu | MigInstance] = [*gpus, *(instance for gpu in gpus for instance in gpu.mig_instances or ())]
        unhealthy = {device.id: device.health.reason for device in listed if not device.health.healthy}
        for name, reason in unhealthy.items():
            if self._unhealthy.get(name) != reason:
                log.error("a GPU is unhealthy", gpu=name, reason=reason)
        for name in self._unhealthy.keys() - unhealthy.keys():
            log.info("a GPU is healthy again", gpu=name)
        self._unhealthy = unhealthy


def _read_mig_minors() -> str:
    try:
        return MIG_MINORS.read_text(encoding="ascii")
    except OSError:
        return ""


class NvmlUnavailable(Exception):
    """NVML itself failed, so the state of the GPUs is unknown."""


class DriverNotLoaded(NvmlUnavailable):
    """The driver is installed, but its kernel module has not been loaded yet."""


class Nvml:
    """Queries GPUs through NVML. A GPU that disappears remains listed as unhealthy."""

    def __init__(self, library: Any, sysfs: Path = SYSFS) -> None:
        self._library = library
        self._sysfs = sysfs
        self.meter = GpuMeter(library)
        self._known: dict[str, Gpu] = {}
        self._id_by_index: dict[int, str] = {}
        self._xids: dict[tuple[str, int], int] = {}
        """The most recent Xid error for each GPU and MIG instance."""
        self._events: Any = None
        self._registered: set[str] = set()

    @classmethod
    def open(cls, sysfs: Path = SYSFS) -> Nvml | None:
        """Initialize NVML. Returns None if the library is not installed. Raises NvmlUnavailable."""
        try:
            ctypes.CDLL(LIBRARY)
            import pynvml  # noqa: PLC0415  a large module that only GPU machines need
        except (OSError, ImportError):
            return None
        try:
            pynvml.nvmlInit()
        except pynvml.NVMLError as error:
            is_unloaded = error.value == pynvml.NVML_ERROR_DRIVER_NOT_LOADED
            raise (DriverNotLoaded if is_unloaded else NvmlUnavailable)(str(error)) from error
        return cls(pynvml, sysfs)

    def list_gpus(self) -> list[Gpu]:
        """Return all GPUs, ordered by bus address. Raises NvmlUnavailable."""
        try:
            count = self._library.nvmlDeviceGetCount()
            driver = self._call_or_default(None, self._library.nvmlSystemGetCudaDriverVersion)
        except self._library.NVMLError as error:
            raise NvmlUnavailable(str(error)) from error
        self._read_events()
        handles: dict[str, Any] = {}
        gpus: dict[str, Gpu] = {}
        for index in range(count):
            try:
                handle = self._library.nvmlDeviceGetHandleByIndex(index)
                name = _text(self._library.nvmlDeviceGetUUID(handle))
                self._id_by_index[index] = name
                self._register_events(name, handle)
                gpus[name] = self._read_gpu(name, handle, driver)
                handles[name] = handle
            except self._library.NVMLError as error:
                self._mark_unreadable(index, str(error), gpus)
        for name, gpu in self._known.items():
            if name not in gpus:
                gpus[name] = gpu._replace(health=GpuHealth("no longer listed by the driver"))
        self._update_links(gpus, handles)
        self._known = gpus
        ordered = sorted(gpus.values(), key=lambda gpu: (gpu.bus, gpu.id))
        # CUDA numbers GPUs differently in MIG mode, and may or may not count an unreadable GPU.
        if count <= len(ordered) and all(gpu.bus and gpu.mig_instances is None for gpu in ordered):
            for index, gpu in enumerate(takewhile(lambda gpu: gpu.id in handles, ordered)):
                ordered[index] = gpu._replace(cuda_index=index)
        return ordered

    def _mark_unreadable(self, index: int, reason: str, gpus: dict[str, Gpu]) -> None:
        """List an unreadable GPU as unhealthy, with its last known properties."""
        name = self._id_by_index.get(index)
        if name is not None and name not in gpus:
            known = self._known.get(name, Gpu(name))
            gpus[name] = known._replace(health=GpuHealth(reason))
        elif name is None:
            log.error("cannot read a GPU", index=index, reason=reason)

    def _read_gpu(self, name: str, handle: Any, driver: int | None) -> Gpu:
        library = self._library
        bus = _bus(library.nvmlDeviceGetPciInfo(handle).busId)
        memory = self._call_or_default(None, library.nvmlDeviceGetMemoryInfo, handle)
        capability = self._call_or_default(None, library.nvmlDeviceGetCudaComputeCapability, handle)
        mig = self._call_or_default(None, library.nvmlDeviceGetMigMode, handle)
        health = self._health(name, handle)
        return Gpu(
            id=name,
            product=_text(library.nvmlDeviceGetName(handle)),
            bus=bus,
            memory=None if memory is None else memory.total,
            numa=self._numa(bus),
            architecture=ARCHITECTURES.get(self._call_or_default(0, library.nvmlDeviceGetArchitecture, handle)),
            capability=None if capability is None else ".".join(map(str, capability)),
            cuda_major=None if driver is None else driver // 1000,
            mig_capable=mig is not None,
            mig_instances=self._mig_instances(name, handle)
            if mig is not None and mig[0] == library.NVML_DEVICE_MIG_ENABLE
            else None,
            health=health,
            minor=self._call_or_default(None, library.nvmlDeviceGetMinorNumber, handle),
        )

    def _health(self, name: str, handle: Any) -> GpuHealth:
        """Use the driver's recovery action if it reports one, and fall back to Xid and ECC errors otherwise."""
        library = self._library
        rows = self._call_or_default(None, library.nvmlDeviceGetRemappedRows, handle)
        if rows is not None and rows[3]:
            return GpuHealth("a faulty memory row could not be remapped")
        fabric = library.c_nvmlGpuFabricInfo_t()
        self._call_or_default(None, library.nvmlDeviceGetGpuFabricInfo, handle, ctypes.byref(fabric))
        if fabric.state in (library.NVML_GPU_FABRIC_STATE_NOT_STARTED, library.NVML_GPU_FABRIC_STATE_IN_PROGRESS):
            return GpuHealth("waiting for NVIDIA Fabric Manager; check that nvidia-fabricmanager is running")
        recovery = self._recovery(handle)
        if recovery is not None:
            self._xids = {key: xid for key, xid in self._xids.items() if key[0] != name}
            return GpuHealth(f"the driver requires {RECOVERY_ACTIONS.get(recovery, 'a repair')}" if recovery else "")
        xid = self._xids.get((name, WHOLE_GPU))
        if xid is not None:
            return GpuHealth(f"Xid {xid}")
        errors = self._call_or_default(
            0,
            library.nvmlDeviceGetTotalEccErrors,
            handle,
            library.NVML_MEMORY_ERROR_TYPE_UNCORRECTED,
            library.NVML_VOLATILE_ECC,
        )
        # A GPU with row remapping isolates these errors, and reports Xid 95 if containment fails.
        return GpuHealth(f"{errors} uncorrected memory errors" if errors and rows is None else "")

    def _recovery(self, handle: Any) -> int | None:
        """Return the driver's recovery action: 0 if none is needed, or None if the driver does not report it."""
        library = self._library
        values = self._call_or_default(
            None, library.nvmlDeviceGetFieldValues, handle, [library.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION]
        )
        return None if values is None or values[0].nvmlReturn != library.NVML_SUCCESS else int(values[0].value.uiVal)

    def _mig_instances(self, gpu: str, handle: Any) -> tuple[MigInstance, ...]:
        library, instances = self._library, []
        for index in range(self._call_or_default(0, library.nvmlDeviceGetMaxMigDeviceCount, handle)):
            mig_handle = self._call_or_default(None, library.nvmlDeviceGetMigDeviceHandleByIndex, handle, index)
            if mig_handle is not None:
                memory = self._call_or_default(None, library.nvmlDeviceGetMemoryInfo, mig_handle)
                name, product = library.nvmlDeviceGetUUID(mig_handle), library.nvmlDeviceGetName(mig_handle)
                instance_id = self._call_or_default(WHOLE_GPU, library.nvmlDeviceGetGpuInstanceId, mig_handle)
                xid = self._xids.get((gpu, instance_id))
                health = GpuHealth("" if xid is None else f"Xid {xid}")
                place = (instance_id, self._call_or_default(-1, library.nvmlDeviceGetComputeInstanceId, mig_handle))
                total = None if memory is None else memory.total
                instances.append(MigInstance(_text(name), _text(product), total, health, place))
        return tuple(instances)

    def _update_links(self, gpus: dict[str, Gpu], handles: dict[str, Any]) -> None:
        """Update the links between the readable GPUs. Unreadable GPUs keep their previous links."""
        nvlinks: dict[str, tuple[frozenset[str], bool]] = {}
        for name, handle in handles.items():
            try:
                nvlinks[name] = self._nvlinks(handle)
            except self._library.NVMLError as error:
                gpus[name] = gpus[name]._replace(health=GpuHealth(str(error)))
        for name, (peers, switched) in nvlinks.items():
            links: dict[str, str] = {}
            for other, (other_peers, other_switched) in nvlinks.items():
                has_nvlink = gpus[other].bus in peers or gpus[name].bus in other_peers or (switched and other_switched)
                link_type = "NV" if has_nvlink else self._topology_level(handles[name], handles[other])
                if other != name and link_type is not None:
                    links[other] = link_type
            gpus[name] = gpus[name]._replace(links=links)

    def _topology_level(self, handle: Any, other: Any) -> str | None:
        try:
            return TOPOLOGY_LEVELS.get(self._library.nvmlDeviceGetTopologyCommonAncestor(handle, other))
        except self._library.NVMLError:
            return None

    def _nvlinks(self, handle: Any) -> tuple[frozenset[str], bool]:
        """Return the bus addresses of NVLink peers, and whether the GPU reaches all others through an NVSwitch."""
        library, switched = self._library, False
        peers: set[str] = set()
        for link in range(library.NVML_NVLINK_MAX_LINKS):
            active = self._call_or_default(None, library.nvmlDeviceGetNvLinkState, handle, link)
            if active is None:
                break
            if not active:
                continue
            kind = self._call_or_default(None, library.nvmlDeviceGetNvLinkRemoteDeviceType, handle, link)
            if kind == library.NVML_NVLINK_DEVICE_TYPE_SWITCH:
                switched = True
            else:
                remote = self._call_or_default(None, library.nvmlDeviceGetNvLinkRemotePciInfo, handle, link)
                peers.update(() if remote is None else (_bus(remote.busId),))
        return frozenset(peers), switched

    def _register_events(self, name: str, handle: Any) -> None:
        if name in self._registered:
            return
        self._registered.add(name)
        if self._events is None:
            self._events = self._call_or_default(None, self._library.nvmlEventSetCreate)
        if self._events is not None:
            kind = self._library.nvmlEventTypeXidCriticalError
            self._call_or_default(None, self._library.nvmlDeviceRegisterEvents, handle, kind, self._events)

    def _read_events(self) -> None:
        """Record the Xid errors reported since the last check."""
        for _ in range(MAX_EVENTS if self._events is not None else 0):
            try:
                event = self._library.nvmlEventSetWait_v2(self._events, 0)
                name = _text(self._library.nvmlDeviceGetUUID(event.device))
            except self._library.NVMLError:
                return
            if event.eventData not in APPLICATION_XIDS | CONTAINED_XIDS:
                self._xids[name, event.gpuInstanceId] = event.eventData

    def _numa(self, bus: str) -> int | None:
        """Return the device's NUMA node, or None on a single-node machine, where the kernel reports -1."""
        try:
            number = int((self._sysfs / bus / "numa_node").read_text(encoding="ascii"))
        except (OSError, ValueError):
            return None
        return number if number >= 0 else None

    def _call_or_default(self, default: T, function: Callable[..., T], *arguments: Any) -> T:
        """Call NVML, returning `default` if the call is unsupported. Raises NVMLError if the GPU is lost."""
        try:
            return function(*arguments)
        except self._library.NVMLError as error:
            if error.value in (
                self._library.NVML_ERROR_GPU_IS_LOST,
                self._library.NVML_ERROR_RESET_REQUIRED,
                self._library.NVML_ERROR_UNKNOWN,
            ):
                raise
            return default


def _text(value: str | bytes) -> str:
    return value.decode() if isinstance(value, bytes) else value


def _bus(value: str | bytes) -> str:
    """Normalize a bus address to the kernel's format: lowercase, with a four-digit domain."""
    domain, _, rest = _text(value).lower().partition(":")
    return f"{domain[-4:]:0>4}:{rest}"
