"""What the process of the clients is told."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict, dataclass


@dataclass(frozen=True, kw_only=True)
class Job:
    """Ask for data keys of `key` at `host` in the name of a session, from `clients` connections."""

    host: str
    key: str
    region: str
    access_key: str
    secret: str
    session_token: str
    clients: int = 16
    warm_s: float = 2.0
    """Before the clock starts."""
    seconds: float = 6.0
    processor: int = -1
    """Which one it keeps to; any for -1."""

    def text(self) -> str:
        """The job as one line of standard input: it has a secret, which a process list must not show."""
        return json.dumps(asdict(self))


def read_job() -> Job:
    """The job that came by standard input."""
    return Job(**json.loads(sys.stdin.readline()))
