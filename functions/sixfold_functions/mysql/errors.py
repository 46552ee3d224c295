"""Errors of MySQL databases."""

from __future__ import annotations

from sixfold.errors import SixfoldError

ER_ACCESS_DENIED = 1045
ER_NO_SUCH_TABLE = 1146


class DatabaseError(SixfoldError):
    """A database cannot do what was asked. The message says why."""


class SqlError(DatabaseError):
    """A server responded with an error packet."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(f"MariaDB error {code}: {message}")
        self.code = code


class ProtocolError(DatabaseError):
    """The other side closed the connection, or sent something that the protocol does not allow."""


class EngineError(DatabaseError):
    """MariaDB did not start, has ended, does not respond, or cannot apply a transaction."""


class VersionError(DatabaseError):
    """The machine's MariaDB does not fit a database's files. Re-creating them would not help."""


class PositionError(DatabaseError):
    """A server cannot continue from its GTID.

    The server has transactions that never became durable, or it needs transactions that the volume has deleted.
    """


class ApplyError(EngineError):
    """A replica has rejected the transaction after the one with the sequence number `applied`."""

    def __init__(self, message: str, applied: int) -> None:
        super().__init__(message)
        self.applied = applied


class DivergedError(DatabaseError):
    """A copy cannot follow the log, and must be re-created from a snapshot of the primary's files.

    `good` and `bad` are sequence numbers. The log reproduces the primary up to `good`. At `bad` the copy `differs`, or else
    has rejected the transaction.
    """

    def __init__(self, message: str, *, good: int, bad: int, differs: bool = True) -> None:
        super().__init__(message)
        self.good = good
        self.bad = bad
        self.differs = differs
