"""A small shop that stores orders in MySQL. It knows nothing of Sixfold: its settings are environment variables."""

import os
from pathlib import Path

import pymysql
from flask import Flask, abort, request

VERSION = 1

app = Flask(__name__)


def connect() -> pymysql.Connection:
    # With a connection for each request, nothing needs a restart after a failover or a restore.
    return pymysql.connect(
        host=os.environ["DATABASE_HOST"],
        port=int(os.environ["DATABASE_PORT"]),
        database=os.environ["DATABASE_NAME"],
        user=os.environ["DATABASE_USER"],
        password=os.environ["DATABASE_PASSWORD"],
        autocommit=True,
    )


@app.get("/health")
def check_health() -> str:
    return "ok\n"


@app.get("/")
def summarize() -> dict[str, object]:
    with connect() as connection, connection.cursor() as cursor:
        cursor.execute("SELECT COUNT(*), COALESCE(SUM(cents), 0) FROM orders")
        [(orders, cents)] = cursor.fetchall()
    return {"orders": orders, "cents": int(cents), "version": VERSION, "instance": os.environ["INSTANCE_ID"]}


@app.post("/orders")
def create_order() -> dict[str, object]:
    cents = request.form.get("cents", type=int)
    if cents is None:
        abort(400, "expected a whole number in the field cents")
    with connect() as connection, connection.cursor() as cursor:
        cursor.execute("INSERT INTO orders (cents) VALUES (%s)", [cents])
        return {"order": cursor.lastrowid, "version": VERSION, "instance": os.environ["INSTANCE_ID"]}


@app.cli.command()
def migrate() -> None:
    """Runs each line of schema.sql."""
    with connect() as connection, connection.cursor() as cursor:
        for statement in Path("schema.sql").read_text().splitlines():
            cursor.execute(statement)
