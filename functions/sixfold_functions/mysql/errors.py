"""Errors of MySQL databases."""

from __future__ import annotations

from sixfold.errors import SixfoldError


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


class PositionError(DatabaseError):
    """A server cannot continue from its GTID.

    The server has transactions that never became durable, or it needs transactions that the volume has deleted.
    """
