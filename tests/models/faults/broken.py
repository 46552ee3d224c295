"""Processes of a volume that is broken on purpose: `python -m tests.models.faults.broken MUTATION …` in place of `python -m sixfold …`.

What a bus that loses nothing hides is for the simulation: there a quorum of three, or nodes that obey any writer, are
found out; here every node reads every record sooner or later, in the same order.
"""

from __future__ import annotations

import asyncio
import sys
import types
from collections.abc import Callable
from typing import Any

from sixfold.cli.main import main
from sixfold_functions.mysql.replication.recorder import Recorder
from sixfold_functions.volume.writer import append_requests, takeover
from sixfold_functions.volume.writer.announcer import RequestResult

FORGOTTEN = 100
WRITE_DELAY_S = 0.3


def forget_requests() -> None:
    """A writer does not know of its predecessor's last requests, nor that their time is over: it appends them again."""
    recover_results = takeover.recover_results

    async def forget_recent(*arguments: Any, **options: Any) -> tuple[list[RequestResult], int]:
        results, offset = await recover_results(*arguments, **options)
        return results, max(offset - FORGOTTEN, 0)

    takeover.recover_results = forget_recent
    vars(append_requests)["clocks"] = types.SimpleNamespace(now_ms=lambda clock: 0)


def acknowledge_early() -> None:
    """A recorder acknowledges a transaction immediately, and appends it `WRITE_DELAY_S` later."""
    create = Recorder.__init__

    def create_with_delay(recorder: Recorder, writer: Any, *arguments: Any) -> None:
        append = writer.append

        async def append_later(records: list[bytes], timeout_s: float) -> None:
            asyncio.get_running_loop().call_later(
                WRITE_DELAY_S, asyncio.create_task, append(records, timeout_s=timeout_s)
            )

        writer.append = append_later
        create(recorder, writer, *arguments)

    Recorder.__init__ = create_with_delay  # type: ignore[method-assign, assignment]


MUTATIONS: dict[str, Callable[[], None]] = {"forget-requests": forget_requests, "acknowledge-early": acknowledge_early}


if __name__ == "__main__":
    MUTATIONS[sys.argv.pop(1)]()
    main()
