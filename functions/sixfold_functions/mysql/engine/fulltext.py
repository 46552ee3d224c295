"""Repairs full-text indexes after a crash recovery.

InnoDB then numbers new rows from the highest number that a row has. If a deleted row had a higher one, a new row gets a
number that is on the index's list of deleted rows, and no search finds it. So this module empties such lists.
Seen with MariaDB 10.11.19: findings/mariadb-fulltext-misses-a-new-row-after-recovery.sh.
"""

from __future__ import annotations

import structlog

from sixfold_functions.mysql.comparison import catalog
from sixfold_functions.mysql.errors import SqlError
from sixfold_functions.mysql.replication import protocol

ROUNDS_MAX = 10_000
"""Each round removes deleted rows from the entries of `innodb_ft_num_word_optimize` words."""
_TABLES = (
    f"SELECT {catalog.decode_name(1)} AS table_schema, {catalog.decode_name(-1)} AS table_name, name "  # noqa: S608 (constants)
    "FROM information_schema.innodb_sys_tables WHERE name NOT LIKE '%/#%' "
    "AND table_id IN (SELECT table_id FROM information_schema.innodb_sys_indexes WHERE type & 32)"
)
_IS_AT_RISK = (
    "SELECT 1 FROM (SELECT doc_id FROM information_schema.innodb_ft_deleted UNION ALL "
    "SELECT doc_id FROM information_schema.innodb_ft_being_deleted) AS deleted WHERE doc_id >= "
    "(SELECT value FROM information_schema.innodb_ft_config WHERE `key` = 'synced_doc_id') LIMIT 1"
)


async def repair(admin: protocol.Connection) -> None:
    """Repairs the indexes of a server that has just started, and has not changed a row yet. Logs what fails."""
    for table in await admin.query(_TABLES):
        try:
            await _repair_table(admin, table)
        except SqlError as error:
            structlog.get_logger().warning(
                "searches may miss new rows of a table; run OPTIMIZE TABLE on the primary",
                action="mysql.server.fulltext_failed",
                table=table["name"],
                code=error.code,
            )
        await admin.execute("SET GLOBAL innodb_ft_aux_table = NULL, GLOBAL innodb_optimize_fulltext_only = 0")


async def _repair_table(admin: protocol.Connection, table: dict[str, str]) -> None:
    name = protocol.quote_name(table["table_schema"], table["table_name"])
    parts = [part for part in await admin.query(f"SHOW INDEX FROM {name}") if part["Index_type"] == "FULLTEXT"]
    if not parts:  # the index was dropped
        return
    columns = [protocol.quote_name(part["Column_name"]) for part in parts if part["Key_name"] == parts[0]["Key_name"]]
    # A search makes InnoDB find the highest number before a row is deleted.
    await admin.query(f"SELECT 1 FROM {name} WHERE MATCH ({', '.join(columns)}) AGAINST ('sixfold') LIMIT 1")  # noqa: S608 (quoted)
    await admin.execute(
        f"SET GLOBAL innodb_ft_aux_table = {protocol.quote(table['name'])}, GLOBAL innodb_optimize_fulltext_only = 1"
    )
    for _ in range(ROUNDS_MAX):
        if not await admin.query(_IS_AT_RISK):
            return
        results = await admin.query(f"SET STATEMENT lock_wait_timeout = 1 FOR OPTIMIZE LOCAL TABLE {name}")
        if any(result["Msg_type"].lower() == "error" for result in results):
            break
    raise SqlError(0, "OPTIMIZE TABLE has not removed the deleted rows")
