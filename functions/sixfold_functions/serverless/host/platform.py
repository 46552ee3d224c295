"""What releases need from the place where functions run: one machine (`local.py`), or Kubernetes.

All decisions are made elsewhere, for both. `tests/cloud/serverless/contract.py` has the contract.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from sixfold_functions.serverless.desired import WorkerSpec, Workload
from sixfold_functions.serverless.load import Load
from sixfold_functions.serverless.model import TableExport, Version, WorkerStatus

if TYPE_CHECKING:
    from sixfold_functions.serverless.requests.checking import Checked, OnResult
    from sixfold_functions.serverless.requests.plan import Plan

OnLoad = Callable[[WorkerSpec], None]


class WorkerInfo(NamedTuple):
    """What is known about one worker now."""

    spec: WorkerSpec | None
    """None if it is no longer wanted, and finishes its calls."""
    status: WorkerStatus
    has_been_ready: bool = False
    load: Load | None = None

    @property
    def is_running(self) -> bool:
        return self.status.state == "running"


class Workers(Protocol):
    """The workers of one function. They are restarted after crashes."""

    @property
    def start_ms(self) -> int:
        """How long a worker is expected to take to start, if that is more than a moment."""

    def list_states(self) -> Sequence[WorkerInfo]:
        """Returns a state for each worker that is wanted, also if it does not exist yet, or that has not ended."""

    async def scale(self, counts: Mapping[WorkerSpec, int]) -> None:
        """Sets how many workers of each spec are wanted. Does not wait for them. Raises BusError.

        All others start no further call, and end after their running ones.
        """


class Platform(Protocol):
    """Runs the code of versions."""

    async def check(self, plan: Plan, live: Version | None, on_result: OnResult) -> Checked:
        """Checks whether the plan's candidate can replace `live`. A failed check is a result.

        Raises only errors after which the checks can be repeated.
        """

    async def export_tables(self, live: Version, number: int, started_at_ms: int) -> tuple[TableExport, ...]:
        """Keeps the tables of `live` before the release of version `number`. A failed export is a result."""

    async def open_workers(self, function: str, on_change: Callable[[], None], on_load: OnLoad) -> Workers:
        """Returns the workers of a function, with those that have outlived an earlier host. Raises BusError."""

    async def find_problem(self, version: Version) -> str:
        """Returns what prevents the work of all its workers; empty if nothing does."""

    async def clean_up(self, workloads: Collection[Workload]) -> None:
        """Frees what neither `workloads` nor a worker needs. Raises BusError."""
