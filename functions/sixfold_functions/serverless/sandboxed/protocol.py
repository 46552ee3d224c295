"""What the host tells a fork server and a worker, and what a worker reports."""

from __future__ import annotations

import msgspec

from sixfold.bus.base import Placement
from sixfold.worker.control.start_offsets import StartOffsets
from sixfold_functions.serverless.load import Load

FORKED = b"+"
"""What the fork server sends first about a child, with a descriptor of the process. The exit code follows as text."""


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """The argument of a fork server."""

    module_file: str
    bus_url: str
    imports_module: bool = True
    """False if the import leaves something that processes cannot share. Each child then imports the module itself."""


class WorkerArguments(msgspec.Struct, frozen=True, kw_only=True):
    """The argument of a worker."""

    function: str
    version_id: str
    placement: Placement
    stops_at_dead_letter: bool
    timeout_s: float
    """The longest time limit of a call, in this version and in those whose workers it may have to wait for."""
    start_offsets: StartOffsets | None
    module_file: str
    data_dir: str
    bus_url: str


class Retire(msgspec.Struct, frozen=True):
    """Asks a worker to finish its calls and to end. Unlike SIGTERM, it leaves each call its whole time limit."""


class Failed(msgspec.Struct, frozen=True, tag=True):
    """The worker is about to end with an error."""

    reason: str
    is_outage: bool = False
    """Whether the cause is an unavailable bus."""


WorkerMessage = Failed | Load
