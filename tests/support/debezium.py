"""Records of Debezium's connector for PostgreSQL. The file says with which versions and statements they were recorded."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from sixfold.bus import NewRecord
from sixfold_events.records.type_registry import TypeRegistry

_RECORDING = json.loads(Path(__file__).with_name("debezium-postgres.json").read_text())
CASES: dict[str, Any] = {case["name"]: case for case in _RECORDING["cases"]}


def load_records(name: str) -> list[NewRecord]:
    """Returns the records of a case. Their topic had three partitions."""
    records = []
    for record in CASES[name]["records"]:
        headers = [(header, text.encode()) for header, text in record.get("headers", {}).items()]
        headers += [(header, bytes.fromhex(text)) for header, text in record.get("headers_hex", {}).items()]
        value = _read_bytes(record, "value")
        records.append(NewRecord(record["topic"], value, _read_bytes(record, "key"), headers, record["partition"]))
    return records


def _read_bytes(record: dict[str, Any], part: str) -> bytes | None:
    if record.get(f"{part}_hex") is not None:
        return bytes.fromhex(record[f"{part}_hex"])
    return None if record.get(part) is None else str(record[part]).encode()


def add_schemas(registry: TypeRegistry) -> None:
    """Adds the Avro schemas of all cases, with their ids."""
    for identifier, schema in _RECORDING["avro_schemas"].items():
        registry.add_schema(int(identifier), schema)
