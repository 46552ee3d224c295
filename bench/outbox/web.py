"""`python -m … MODULE`: a web process that makes transfers, and passes each to `MODULE.enqueue` in its transaction.

It prints its port. `POST /ID` returns the time of the commit, or the status 409 after a rollback.
"""

from __future__ import annotations

import http.server
import importlib
import json
import random
import sys
from collections.abc import Callable
from http import HTTPStatus

import sqlalchemy as sa

from bench.outbox import schema
from bench.outbox.checker import Transfer

ROLLBACK_EVERY = 10

_payers = schema.payers.c
_DEBIT = schema.payers.update().where(_payers.id == sa.bindparam("payer"))
_DEBIT = _DEBIT.values(balance=_payers.balance - sa.bindparam("amount"), sequence=_payers.sequence + 1)
_SELECT_SEQUENCE = sa.select(_payers.sequence).where(_payers.id == sa.bindparam("payer"))


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, enqueue: Callable[[sa.Connection, Transfer], None]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self._engine = schema.create_engine(schema.SOURCE_VARIABLE)
        self._enqueue = enqueue

    def transfer(self, transfer_id: int) -> HTTPStatus:
        """The debit locks the payer's row, so its transfers commit in the order of their `sequence`."""
        payer = random.randint(1, schema.ACCOUNTS)
        payee = random.randint(1, schema.ACCOUNTS)
        amount = random.randint(1, 1000)
        with self._engine.connect() as connection:
            connection.execute(_DEBIT, {"payer": payer, "amount": amount})
            sequence = connection.execute(_SELECT_SEQUENCE, {"payer": payer}).scalar_one()
            transfer = Transfer(transfer_id, payer, payee, amount, sequence)
            connection.execute(schema.transfers.insert(), transfer._asdict())
            self._enqueue(connection, transfer)
            if transfer_id % ROLLBACK_EVERY == 0:
                connection.rollback()
                return HTTPStatus.CONFLICT
            connection.commit()
        return HTTPStatus.OK


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def do_POST(self) -> None:
        try:
            status = self.server.transfer(int(self.path.removeprefix("/")))
        except sa.exc.DBAPIError as error:
            print(error, file=sys.stderr)
            status = HTTPStatus.SERVICE_UNAVAILABLE
        body = str(schema.read_clock_us()).encode()
        self.send_response_only(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    server = Server(importlib.import_module(sys.argv[1]).enqueue)
    print(json.dumps({"port": server.server_port}), flush=True)
    server.serve_forever()
