"""Bind the outbox to one bus"""

import sqlalchemy as sa
from alembic import op

revision = "2"
down_revision = "1"


def upgrade() -> None:
    op.create_table(
        "sixfold_outbox_binding",
        sa.Column("id", sa.SmallInteger(), autoincrement=False, nullable=False),
        sa.Column("bus_id", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_index("ix_sixfold_outbox_key_hash", "sixfold_outbox", ["key_hash", "id", "is_stopping_key"], unique=False)
    op.create_index("ix_sixfold_outbox_state", "sixfold_outbox", ["is_stopping_key", "id"], unique=False)
