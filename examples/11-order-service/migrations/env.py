"""Connects Alembic to the shop's database and its tables."""

import asyncio

from alembic import context
from order_service.resources import open_database
from order_service.tables import metadata
from sqlalchemy import Connection


def run_migrations(connection: Connection) -> None:
    context.configure(connection, target_metadata=metadata)
    context.run_migrations()


async def main() -> None:
    async with open_database() as database, database.begin() as connection:
        await connection.run_sync(run_migrations)


asyncio.run(main())
