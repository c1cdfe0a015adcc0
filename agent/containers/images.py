"""The images that the node holds, and the pulls that the server has asked for."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

import anyio
import structlog
from anyio import to_thread
from anyio.abc import TaskGroup, TaskStatus

from rmctl.agent.containers.engine import Engine, EngineError, Image, Unreachable
from rmctl.agent.containers.logins import find_login
from rmctl.agent.containers.pulls import Progress, explain, is_lasting
from rmctl.agent.containers.removal import PulledImages, is_full, references_of
from rmctl.agent.errors import SettingsRefused
from rmctl.agent.order import Applied, Deferred
from rmctl.agent.tasks import supervised
from rmctl.api.proto.translate import MOST_IMAGES
from rmctl.resources.records.images import digest_of, name_of, short_reference

CHECK_SECONDS = 60.0
"""How often the images are listed, for those that others pull or remove."""
FIRST_SECONDS = 5.0
"""The longest wait for the first list, since the agent must serve its jobs even if the engine hangs."""
LIST_SECONDS = 60.0
PROGRESS_SECONDS = (1.0, 10.0)
"""The shortest and the longest pause after which the server asks for the progress of a pull: a quarter of its time."""
RETRY_SECONDS = 300.0
"""Delay after a failure that somebody has to mend."""
SPACING_SECONDS = (5.0, 10.0, 20.0, 40.0, 60.0)
"""Delays after other failures, by their number in a row; the last one repeats."""
AT_ONCE = 2
FAILED, LASTS = "PULL_FAILED", "PULL_REFUSED"
NO_ENGINE = "this node has no container engine: install Docker or Podman, and enable its socket"
T = TypeVar("T")
log = structlog.get_logger()
DISABLED = "none"
UNIX = "unix:"
USER_SOCKETS = ("docker.sock", "podman/podman.sock")
"""Below XDG_RUNTIME_DIR."""
SYSTEM_SOCKETS = (Path("/var/run/docker.sock"), Path("/run/podman/podman.sock"))


@dataclass(frozen=True)
class ImageAsk:
    """An image that a job or a spare needs.

    `login` is USER:PASSWORD, empty for that of the agent's user. `caller` is the effect or instance that needs it: if
    another one asks, a pull that has failed is tried again at once.
    """

    image: str
    login: str = field(default="", repr=False)
    always: bool = False
    """Ask the registry once for this caller, even if the node holds the image."""
    caller: str = ""
    digest: str = ""
    """The version that it has to be. If the registry does not have it any more, that of the tag."""


@dataclass
class Pull:
    """`problem` says why it has failed; it is tried again from `retry_at` on.

    It is `lasting` if somebody has to mend it.
    """

    ask: ImageAsk
    began: float
    failures: int = 0
    """In a row, this one included."""
    waits: bool = True
    """For other pulls to end."""
    progress: Progress = field(default_factory=Progress)
    problem: str = ""
    retry_at: float = 0.0
    lasting: bool = False


class Images:
    """Lists the images of the engine, and pulls others in the background.

    `setting` is the engine's address as in `AgentSettings.engine`. Raises SettingsRefused. An engine may come and go
    while the agent runs: `changed` is called then. `record` is a file for the images that were pulled.
    """

    def __init__(
        self,
        setting: str = "",
        record: Path | None = None,
        changed: Callable[[], None] = lambda: None,
        environment: Mapping[str, str] = os.environ,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        check_engine(setting)
        self._setting = setting
        self._changed = changed
        self.version = ""
        """The engine's; empty if there is none."""
        self._environment = environment
        self._now = now
        self._images: tuple[Image, ...] = ()
        """The images that the node holds, with short references."""
        self._asked: set[str] = set()
        self._pulls: dict[str, Pull] = {}
        self._pulled = PulledImages(record)
        self.removable: tuple[str, ...] = ()
        """References of images that could make room on a full disk, for the server to say whether it needs them."""
        self._renewed: dict[str, str] = {}
        """The caller for which an image was pulled last."""
        self._turns: anyio.Semaphore | None = None
        self._tasks: TaskGroup | None = None
        self._problem = ""

    @property
    def references(self) -> tuple[str, ...]:
        """The tags of each image, or a digest if it has none; and every reference by which the server asked for it."""
        names = {name for image in self._images for name in image.tags or image.versions[:1]}
        asked = filter(self._holds, self._asked)
        return tuple(sorted(list(dict.fromkeys((*asked, *sorted(names))))[:MOST_IMAGES]))

    def _holds(self, reference: str) -> bool:
        return self._find(reference) is not None

    def _find(self, reference: str) -> Image | None:
        digest = digest_of(reference)
        if digest:
            found = (one for one in self._images if digest in (one.digest, *map(digest_of, one.versions)))
        else:
            found = (one for one in self._images if reference in one.tags)
        return next(found, None)

    def name_for_engine(self, reference: str, digest: str = "") -> str:
        """What the engine calls an image: its id if it has to be this version, which may have lost its tag."""
        digest = digest or digest_of(reference)
        pinned = self._find(f"@{digest}") if digest else None
        return short_reference(reference) if pinned is None else pinned.id

    async def version_of(self, container: str, reference: str) -> str:
        """The digest of the image with which a container was created from `reference`. Empty if it has none."""
        image_id, images = await self.call(lambda engine: (engine.image_of(container), engine.list_images()))
        image = next((one for one in images if one.id == image_id), None)
        if image is None:
            return ""
        name = name_of(reference)
        digests = [digest_of(one) for one in image.versions if name_of(one) == name]
        return next((one for one in digests if one != image.digest), image.digest)

    async def watch(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """List the images until cancelled. The task counts as started after the first list, or after FIRST_SECONDS."""
        self._turns = anyio.Semaphore(AT_ONCE)
        async with anyio.create_task_group() as self._tasks:
            with anyio.move_on_after(FIRST_SECONDS):
                await self._list()
            task_status.started()
            while True:
                await anyio.sleep(CHECK_SECONDS)
                await self._list()
                found = await self._find_removable()
                self.removable = tuple(sorted({name for image in found for name in references_of(image)}))

    async def refresh(self) -> None:
        """List the images before a container starts: somebody may have removed or replaced some since the last time."""
        with anyio.move_on_after(FIRST_SECONDS):
            await self._list()

    def pull(self, ask: ImageAsk) -> Applied | Deferred:
        """Begin to pull an image unless the node holds it. Answers at once, with the progress of an earlier call."""
        if ask.digest:
            pulled = self._pull_reference(replace(ask, image=f"{name_of(ask.image)}@{ask.digest}"))
            if not (isinstance(pulled, Deferred) and pulled.code == LASTS):
                return pulled
        return self._pull_reference(ask)

    def _pull_reference(self, ask: ImageAsk) -> Applied | Deferred:
        reference = short_reference(ask.image)
        self._asked.add(reference)
        pull = self._pulls.get(reference)
        if pull is None or pull.problem:
            if self._holds(reference) and (not ask.always or self._renewed.get(reference) == ask.caller):
                return Applied()
            if (
                pull is None
                or self._now() >= pull.retry_at
                or (ask.caller, ask.login) != (pull.ask.caller, pull.ask.login)
            ):
                pull = self._pulls[reference] = Pull(ask, self._now(), 0 if pull is None else pull.failures)
                assert self._tasks is not None
                self._tasks.start_soon(supervised, self._pull, reference, pull)
        if pull.problem:
            return Deferred(pull.problem, max(pull.retry_at - self._now(), 1.0), LASTS if pull.lasting else FAILED)
        progress = "after other images" if pull.waits and self._is_busy() else str(pull.progress)
        shortest, longest = PROGRESS_SECONDS
        pause = min(max((self._now() - pull.began) / 4, shortest), longest)
        return Deferred(", ".join(filter(None, (f"pulling {reference}", progress))), pause)

    def remove(self, unneeded: Collection[str]) -> None:
        """Remove images that nothing needs, as the server has said, until the disk has room."""
        self.removable = ()
        if self._tasks is not None:
            self._tasks.start_soon(supervised, self._remove, unneeded)

    async def _remove(self, unneeded: Collection[str]) -> None:
        for image in await self._find_removable():
            if references_of(image) <= {*unneeded} and await self._is_full():
                log.info("removing an image, since the disk is nearly full", image=min(references_of(image)))
                try:
                    await self.call(partial(Engine.remove_image, image=image.id))
                except EngineError as error:
                    log.warning("cannot remove an image", reason=str(error))
        await self._list()

    async def _find_removable(self) -> tuple[Image, ...]:
        """The images that this agent has pulled and no container uses, the oldest first, if the disk is nearly full."""
        if self.find_socket() is None or not await self._is_full():
            return ()
        try:
            return self._pulled.choose(self._images, await self.call(Engine.list_used_images))
        except EngineError:
            return ()

    async def _is_full(self) -> bool:
        try:
            return await self.call(is_full)
        except (EngineError, OSError):  # the next check asks again
            return False

    def _is_busy(self) -> bool:
        return self._turns is not None and self._turns.value == 0

    async def _pull(self, reference: str, pull: Pull) -> None:
        assert self._turns is not None
        async with self._turns:
            pull.waits = False
            problem = await self._try(reference, pull)
        if problem:
            log.warning("cannot pull an image", image=reference, reason=problem)
            pull.failures += 1
            spacing = SPACING_SECONDS[min(pull.failures, len(SPACING_SECONDS)) - 1]
            pull.retry_at = self._now() + (RETRY_SECONDS if pull.lasting else spacing)
            pull.problem = problem
        else:
            log.info("pulled an image", image=reference)
            self._renewed[reference] = pull.ask.caller
            del self._pulls[reference]

    async def _try(self, reference: str, state: Pull) -> str:
        """Pull an image, and list it. Returns why that failed, or an empty text."""
        path = self.find_socket()
        if path is None:
            return f"{reference}: {NO_ENGINE}"
        if not state.ask.always:
            await self._list()  # the image may be there since the last list, or the engine was slow to answer
            if self._holds(reference):
                return ""
        held = self._find(reference)
        login = await to_thread.run_sync(
            find_login, reference, self._environment, state.ask.login, abandon_on_cancel=True
        )

        def pull(engine: Engine) -> None:
            for report in engine.pull(reference, login.header):
                state.progress.add(report)

        try:
            await _call(Engine(path), pull)
        except EngineError as error:
            state.lasting = is_lasting(str(error))
            return explain(reference, str(error), has_login=bool(state.ask.login), helper_problem=login.problem)
        await self._list()
        found = self._find(reference)
        if found is None:
            return f"{reference}: the container engine has ended the pull"
        if held is None or held.id != found.id:
            self._pulled.add(found.id)
        return ""

    async def _list(self) -> None:
        """An engine that fails changes nothing; without one there are no images."""
        path = self.find_socket()
        try:
            version, images = ("", ()) if path is None else await _call(Engine(path, LIST_SECONDS), _look)
        except EngineError as error:
            if str(error) != self._problem:
                log.warning("cannot list the images of this node", reason=str(error))
            self._problem = str(error)
            return
        self._problem = ""
        self._images = tuple(
            one._replace(tags=tuple(map(short_reference, one.tags)), versions=tuple(map(short_reference, one.versions)))
            for one in images
        )
        if version != self.version:
            self.version = version
            self._changed()

    def find_socket(self) -> Path | None:
        """The socket of the container engine; None if the node has none."""
        return next(filter(_is_socket, list_sockets(self._setting, self._environment)), None)

    async def call(self, work: Callable[[Engine], T]) -> T:
        """Run blocking calls of the engine in a thread. Cancelling ends them. Raises EngineError."""
        path = self.find_socket()
        if path is None:
            raise Unreachable(NO_ENGINE)
        return await _call(Engine(path), work)


def _look(engine: Engine) -> tuple[str, tuple[Image, ...]]:
    return engine.version(), engine.list_images()


def _is_socket(path: Path) -> bool:
    try:
        return path.is_socket()
    except OSError:  # it lies in a folder of another user
        return False


async def _call(engine: Engine, work: Callable[[Engine], T]) -> T:
    """Run blocking calls in a thread. Cancelling ends them."""

    def run() -> T:
        with engine:
            return work(engine)

    try:
        return await to_thread.run_sync(run, abandon_on_cancel=True)
    finally:
        engine.cut()


def check_engine(setting: str) -> None:
    """Raises SettingsRefused unless it is empty, `none` or `unix:/PATH`."""
    if setting not in ("", DISABLED) and _socket_path(setting) is None:
        raise SettingsRefused(f'--engine: "{setting}" is neither unix:/PATH nor {DISABLED}')


def list_sockets(setting: str, environment: Mapping[str, str]) -> tuple[Path, ...]:
    """The sockets to try, the best first. Only unix sockets count, since jobs run on this machine."""
    chosen = setting or environment.get("DOCKER_HOST", "")
    if chosen:
        path = _socket_path(chosen)
        return () if path is None else (path,)
    folder = environment.get("XDG_RUNTIME_DIR")
    own = () if not folder else tuple(Path(folder, name) for name in USER_SOCKETS)
    return (*own, *SYSTEM_SOCKETS)


def _socket_path(address: str) -> Path | None:
    path = "/" + address.removeprefix(UNIX).lstrip("/")
    return Path(path) if address.startswith(f"{UNIX}/") and path != "/" else None
