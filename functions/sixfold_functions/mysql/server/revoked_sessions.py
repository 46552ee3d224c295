"""Closes the connections that still have a withdrawn privilege.

A session of MariaDB keeps its global privileges and those on its current schema, even if its user is deleted.
"""

from __future__ import annotations

import collections

from sixfold_functions.mysql import accounts, saved_accounts
from sixfold_functions.mysql.engine import diagnostics
from sixfold_functions.mysql.replication.protocol import Connection

_LIST_PRIVILEGES = (
    "SELECT grantee, table_schema, privilege_type FROM information_schema.schema_privileges UNION ALL "  # noqa: S608
    "SELECT grantee, '', privilege_type FROM information_schema.user_privileges WHERE privilege_type!='USAGE' "
    # `admin` gets the role `monitor` for a migration, and its connections are those of the application.
    f"AND grantee NOT LIKE '''{accounts.ADMIN}''@%'"
)
_OF_DELETED_USERS = "command!='Connect' AND BINARY user NOT IN (SELECT user FROM mysql.global_priv)"

Privileges = set[tuple[str, str]]
"""Pairs of a pattern for schemas, which is empty for the whole server, and a privilege."""


class SessionCloser:
    """Watches the privileges on the MariaDB server with the process id `pid`."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._checksums: list[dict[str, str]] = []
        self._privileges: dict[str, Privileges] = {}
        self._outdated: set[diagnostics.Session] = set()

    async def update(self, server: Connection) -> None:
        """Closes the idle sessions that an earlier call has found, and finds new ones. Raises SqlError.

        A busy session stays until it is idle, because KILL would end the wait of its commit.
        """
        if self._outdated:
            self._outdated.intersection_update(await diagnostics.list_clients(server))
            idle = await diagnostics.list_clients(server, "command='Sleep'")
            await diagnostics.disconnect(server, self._outdated.intersection(idle))
        checksums = await server.query(saved_accounts.CHECKSUM_QUERY)
        if checksums == self._checksums:
            return
        privileges = collections.defaultdict[str, Privileges](set)
        for grantee, pattern, privilege in map(dict.values, await server.query(_LIST_PRIVILEGES)):
            privileges[grantee].add((pattern, privilege))
        users = {
            grantee.rpartition("@")[0].strip("'")
            for grantee, former in self._privileges.items()
            if _may_have_lost(former, privileges[grantee])
        }
        self._outdated.update(session for session in await diagnostics.list_clients(server) if session.user in users)
        self._outdated.update(await diagnostics.list_clients(server, _OF_DELETED_USERS))
        self._privileges = privileges
        self._checksums = checksums


def _may_have_lost(former: Privileges, present: Privileges) -> bool:
    """A new role on one schema takes precedence over one on all schemas, so it can also allow less."""
    former_patterns = {pattern for pattern, _ in former}
    has_new_schema = any(pattern and pattern not in former_patterns for pattern, _ in present)
    return not former <= present or ("%" in former_patterns and has_new_schema)
