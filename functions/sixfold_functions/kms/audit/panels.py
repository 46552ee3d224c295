"""The dashboard's panel for the audit trail. Like `sixfold audit`, it is for the operator."""

from __future__ import annotations

import contextlib
import datetime
import json
from collections.abc import Sequence

from sixfold.dashboard import blocks, records
from sixfold.dashboard.blocks import Cell, Code, Note, Page, Status, Table, link
from sixfold.dashboard.panel import Panel, View
from sixfold_events import DecodeError
from sixfold_functions.kms.audit import entries

ENTRIES_MAX = 200
_TOPIC = "kms.audit"
_TABS = {"": "All calls", "rejected": "Rejected calls"}


def _build_row(record: str) -> Sequence[Cell]:
    call = json.loads(record)
    caller = call.get("userIdentity", {})
    error = call.get("errorCode")
    return (
        blocks.time(datetime.datetime.fromisoformat(call["eventTime"])),
        f"{call['eventSource'].partition('.')[0]}:{call['eventName']}",
        str(caller.get("arn") or caller.get("principalId") or caller.get("type", "")).rpartition(":")[2],
        Status(error, "bad") if error else Status("ok", "good"),
        Code(blocks.shorten(record, records.VALUE_CHARS_MAX)),
    )


async def _show(view: View) -> Page:
    process = view.process
    only_rejected = view.query.get("tab") == "rejected"
    partitions = records.list_partitions(view, await process.require_bus().topics([_TOPIC]), [_TOPIC])
    rows: list[Sequence[Cell]] = []
    for record in await records.read_newest(process, partitions):
        with contextlib.suppress(DecodeError, ValueError, KeyError):  # `sixfold audit verify` reports damaged entries
            audit_entries = entries.unpack_entries(process.registry.decode(record.value, record.headers))[::-1]
            matching = [entry for entry in audit_entries if entry.error_code or not only_rejected]
            rows += [_build_row(entry.record) for entry in matching[: ENTRIES_MAX - len(rows)]]
    table = Table("", ("Time", "Call", "Caller", "Result", "Record"), rows, "None among the newest calls.")
    note = Note(
        ["These are the newest calls. Check the whole trail and its signatures with", Code("sixfold audit verify")]
    )
    tabs = [link(text, "audit", tab=tab) for tab, text in _TABS.items()]
    return Page("Audit trail", [table, note], tabs=tabs, refresh_s=5.0)


panel = Panel(name="audit", title="Audit trail", group="Security", order=1, show=_show)
