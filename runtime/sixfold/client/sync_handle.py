"""`SyncRunHandle`: a `RunHandle` for code without an event loop."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, cast

from sixfold.workflows.client import RunHandle, SentMessages

if TYPE_CHECKING:
    from sixfold.client.async_client import Client
    from sixfold.workflows.declaration import Workflow
    from sixfold.workflows.history import Entry
    from sixfold.workflows.store import RunInfo
    from sixfold_events import AnyEvent


class SyncRunHandle[R]:
    """The methods of `RunHandle` without `await`. `SyncClient.start` and `SyncClient.get_run` return it."""

    def __init__(
        self,
        call_client: Callable[..., Any],
        select_timeout: Callable[[float | None], float],
        workflow: Workflow[Any, R],
        run_id: str,
        sent: SentMessages | None = None,
    ) -> None:
        self.id = run_id
        self._call_client = call_client
        self._select_timeout = select_timeout
        self._workflow = workflow
        self._sent = sent or SentMessages()

    def result(self, *, timeout_s: float | None = None) -> R:
        """Like `RunHandle.result`. The default of `timeout_s` is the timeout of the client."""
        wait_s = self._select_timeout(timeout_s)
        return self._call(lambda handle: handle.result(timeout_s=wait_s), has_own_timeout=True)

    def is_duplicate(self) -> bool:
        """Like `RunHandle.is_duplicate`."""
        return self._call(RunHandle.is_duplicate)

    def signal(self, event: AnyEvent) -> None:
        """Like `RunHandle.signal`."""
        self._call(lambda handle: handle.signal(event))

    def request(self, event: AnyEvent, reply_type: Any = Any, *, timeout_s: float | None = None) -> Any:
        """Like `RunHandle.request`. The default of `timeout_s` is the timeout of the client."""
        wait_s = self._select_timeout(timeout_s)
        return self._call(lambda handle: handle.request(event, reply_type, timeout_s=wait_s), has_own_timeout=True)

    def unreceived_signals(self) -> list[Any]:
        """Like `RunHandle.unreceived_signals`."""
        return self._call(RunHandle.unreceived_signals)

    def wait_for_state(
        self, name: str, until: Callable[[Any], object] | None = None, *, timeout_s: float | None = None
    ) -> Any:
        """Like `RunHandle.wait_for_state`. The default of `timeout_s` is the timeout of the client."""
        wait_s = self._select_timeout(timeout_s)
        return self._call(lambda handle: handle.wait_for_state(name, until, timeout_s=wait_s), has_own_timeout=True)

    def query(self, name: str) -> Any:
        """Like `RunHandle.query`."""
        return self._call(lambda handle: handle.query(name))

    def describe(self) -> RunInfo:
        """Like `RunHandle.describe`."""
        return self._call(RunHandle.describe)

    def history(self) -> list[Entry]:
        """Like `RunHandle.history`."""
        return self._call(RunHandle.history)

    def cancel(self) -> bool:
        """Like `RunHandle.cancel`."""
        return self._call(RunHandle.cancel)

    def terminate(self) -> bool:
        """Like `RunHandle.terminate`."""
        return self._call(RunHandle.terminate)

    def resume(self, *, version: int | None = None) -> bool:
        """Like `RunHandle.resume`."""
        return self._call(lambda handle: handle.resume(version=version))

    def _call[T](self, operation: Callable[[RunHandle[R]], Awaitable[T]], *, has_own_timeout: bool = False) -> T:
        def call(client: Client) -> Awaitable[T]:
            handle = client.get_run(self._workflow, self.id)  # the client is a new one after a fork
            handle.sent = self._sent
            return operation(handle)

        return cast("T", self._call_client(call, has_own_timeout=has_own_timeout))
