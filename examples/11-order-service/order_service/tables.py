"""The tables of the SQL database. The migrations create them, with those of the outbox and the inbox."""

from sqlalchemy import BigInteger, Column, Integer, MetaData, String, Table, Text

from order_service.resources import open_database
from sixfold.sql.sqlalchemy import Inbox, Outbox

metadata = MetaData()
outbox = Outbox(metadata, open_database)
inbox = Inbox(metadata, open_database)

orders = Table(
    "orders",
    metadata,
    Column("order_id", String(64), primary_key=True),
    Column("total_cents", BigInteger),
    Column("rejection", Text),
    Column("tracking_number", String(64)),
)

history = Table(
    "history",
    metadata,
    Column("id", Integer, primary_key=True),
    Column("order_id", String(64), nullable=False, index=True),
    Column("status", String(16), nullable=False),
)
