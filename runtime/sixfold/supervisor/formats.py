"""Finds out whether this version of Sixfold can read a data folder. Only the function `record` writes anything.

There are two sources. The first is `formats.json`, which names the formats of the version that last started in the
folder. It also covers data without a version number, and formats that this version does not know. The second is the
version numbers in the data itself. They also reveal data that was copied into the folder.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.metadata
import json
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Literal

import msgspec

from sixfold import bus, capability, errors, topics
from sixfold.capability import Format, FormatError
from sixfold.files import private_files
from sixfold_events import DecodeError, avro, cloudevents

FILE = "formats.json"
LOG = Format(
    name="bus.log", summary="The embedded log", version=2, path="bus", probe="sixfold.supervisor.formats:log_versions"
)
RUNTIME = (
    Format(name="layout", summary="Folders, credentials and other small files", version=1),
    LOG,
    Format(name="tables", summary="Rows of tables, timers and ids of handled events", version=1),
)
_SETTINGS, _SCHEMAS = "bus.topics", "bus.events"
_SUMMARIES = {_SETTINGS: "Settings of topics", _SCHEMAS: "Schemas of the events of Sixfold's services"}

Verdict = Literal["ok", "warning", "refused"]


class Stamp(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `formats.json`: which release last used a data folder, and with which data formats.

    Later releases may add fields, but must keep these.
    """

    release: str
    """Version of Sixfold."""
    formats: dict[str, int]
    schemas: list[int]
    """Ids of all frozen schemas of that version."""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking one format of stored data: whether this version of Sixfold can read it."""

    format: str
    summary: str
    verdict: Verdict
    """`refused` if this version cannot read the data. `warning` if it could not be checked, or is not used."""
    detail: str


def installed() -> tuple[Format, ...]:
    """Returns the formats of stored data that the runtime and all installed capabilities declare."""
    return (*RUNTIME, *(each for provider in capability.installed().capabilities for each in provider.formats))


def read(data_dir: Path) -> Stamp | None:
    """Reads `formats.json`; None if no version has started in the folder. Raises FormatError or OSError."""
    try:
        return msgspec.json.decode((data_dir / FILE).read_bytes(), type=Stamp)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise FormatError(
            f"cannot read {data_dir / FILE}: {error}; delete it if you know that no newer version has used the folder"
        ) from error


def is_current(data_dir: Path) -> bool:
    """Whether `formats.json` in `data_dir` matches this version of Sixfold. Raises FormatError or OSError."""
    stamp = read(data_dir)
    return stamp is not None and stamp == _stamp(stamp)


def record(data_dir: Path) -> None:
    """Writes this version of Sixfold and its data formats to `formats.json` in `data_dir`.

    Call it before any data is written. Raises SixfoldError or OSError.
    """
    if not is_current(data_dir):
        data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        try:
            private_files.replace(data_dir / FILE, msgspec.json.encode(_stamp(read(data_dir))) + b"\n")
        except private_files.PrivateFileError as error:  # a full disk is a failure, not wrong usage
            raise errors.SixfoldError(str(error)) from error


def _stamp(before: Stamp | None) -> Stamp:
    """Returns the content of `formats.json` for this version of Sixfold.

    `before` is the file's old content. Its entries for formats that the installed code does not know are kept.
    """
    formats = {**(before.formats if before else {}), **{each.name: each.version for each in installed()}}
    return Stamp(release=importlib.metadata.version("sixfold"), formats=formats, schemas=sorted(_frozen()))


@functools.cache
def _frozen() -> dict[int, str]:
    """Maps the fingerprint of each Avro schema that is installed with Sixfold to the name of its event type."""
    paths = capability.SCHEMAS.glob("*/v*.avsc")
    return {avro.fingerprint(json.loads(path.read_bytes())): path.parent.name for path in paths}


def require_readable(data_dir: Path, bus_url: str, known: capability.Catalog | None = None) -> None:
    """Raises FormatError if `data_dir` has data in a format that this version of Sixfold cannot read.

    Damaged data is not an error here. The code that uses the data reports it.
    """
    refused = [each.detail for each in check(data_dir, bus_url, known) if each.verdict == "refused"]
    if refused:
        raise FormatError(
            f"this version of Sixfold cannot use {data_dir}, and has changed nothing: {refused[0]}. "
            "`sixfold upgrade --check` shows all formats"
        )


def check(
    data_dir: Path, bus_url: str, known: capability.Catalog | None = None, *, outside: bool = False
) -> list[Finding]:
    """Checks for each format of stored data whether this version of Sixfold can read what is in `data_dir`.

    If `known` is given, also compares the topics with their declarations in that catalogue. If `outside` is true, also
    checks data outside the folder, which may need the network. Raises FormatError or OSError if the folder's file
    `formats.json` cannot be read.
    """
    stamp, is_embedded = read(data_dir), bus_url.startswith("embedded:")
    formats = {each.name: each for each in installed()}
    findings = {
        name: _format(data_dir, each, stamp, probe=(outside or not each.is_outside) and (is_embedded or each != LOG))
        for name, each in formats.items()
    }
    for name, version in stamp.formats.items() if stamp else ():
        unused = f"format {version} belongs to another version or a capability that is not installed; its data stays"
        findings.setdefault(name, Finding(format=name, summary="Unknown", verdict="warning", detail=unused))
    if not is_embedded:
        on_bus = [_finding(name, "warning", "not checked, because the topics are on Kafka") for name in _SUMMARIES]
    elif findings[LOG.name].verdict != "ok":
        on_bus = [_finding(name, "warning", "not checked, because the log cannot be read") for name in _SUMMARIES]
    else:
        on_bus = list(_on_bus(data_dir, stamp, known))
    return [*findings.values(), *on_bus]


def _format(data_dir: Path, declared: Format, stamp: Stamp | None, *, probe: bool) -> Finding:
    def finding(verdict: Verdict, detail: str) -> Finding:
        return Finding(format=declared.name, summary=declared.summary, verdict=verdict, detail=detail)

    readable = range(declared.oldest or declared.version, declared.version + 1)
    reads = f"{readable[0]} to {readable[-1]}" if len(readable) > 1 else f"{declared.version}"
    if stamp is not None and (stamped := stamp.formats.get(declared.name, declared.version)) not in readable:
        return finding(
            "refused",
            f"Sixfold {stamp.release} has used {declared.name} in format {stamped}, expected {reads}; "
            f"use that version, or restore a backup from before it",
        )
    seen: set[int] = set()
    try:
        if probe and declared.probe and (data_dir / declared.path).exists():
            for where, version in capability.resolve(declared.probe)(data_dir):
                if version not in readable:
                    writer = "a newer" if version > declared.version else "an older"
                    raise FormatError(
                        f"{where} has format {version}, expected {reads}; use {writer} version of Sixfold"
                    )
                seen.add(version)
    except FormatError as error:
        return finding("refused", str(error))
    except (errors.SixfoldError, OSError) as error:
        return finding("warning", f"not checked: {error}")
    found = f"found {', '.join(map(str, sorted(seen)))}; " if seen else ""
    return finding("ok", f"{found}this version reads {reads}")


def log_versions(data_dir: Path) -> Iterator[tuple[str, int]]:
    """Yields the path and the format version of the embedded bus's log in `data_dir`, if there is one."""
    if (log := bus.inspect_log(data_dir)) is not None:
        yield str(log.path), log.version


def _finding(name: str, verdict: Verdict, detail: str) -> Finding:
    return Finding(format=name, summary=_SUMMARIES[name], verdict=verdict, detail=detail)


def _on_bus(data_dir: Path, stamp: Stamp | None, known: capability.Catalog | None) -> Iterator[Finding]:
    """Checks that this version of Sixfold can use the embedded bus's topics and read the events in them."""
    try:
        log = bus.inspect_log(data_dir)
        existing = log.topics if log else {}
        declared = known.topics_on(existing) if known and existing else ()
        conflicts = [step for step in topics.plan(declared, existing).conflicts if "partitions" in step.changes]
        if log and log.unreadable:
            yield _finding(_SETTINGS, "refused", f"{log.unreadable[0]}; use the newer version of Sixfold that wrote it")
        elif conflicts:
            has, expected = conflicts[0].changes["partitions"]
            detail = f"topic {conflicts[0].topic!r} exists with {has} partitions, expected {expected}"
            yield _finding(_SETTINGS, "refused", f"{detail}; `sixfold topics plan --all` shows what can be done")
        else:
            yield _finding(_SETTINGS, "ok", f"{len(existing)} topics")
        yield _schemas(data_dir, stamp, existing, {spec.name for spec in declared})
    except bus.BusError as error:
        yield _finding(_SCHEMAS, "warning", f"not checked: {error}")


def _schemas(data_dir: Path, stamp: Stamp | None, existing: Collection[str], declared: Collection[str]) -> Finding:
    """Checks that this version of Sixfold knows the schemas of the system events stored in the embedded log.

    `stamp` lists the schemas of the Sixfold version that last used `data_dir`. The log is searched only for listed
    schemas that this version lacks, so a record from another program cannot prevent a start. Without `stamp`, any
    unknown schema fails the check.
    """
    types = set(_frozen().values())
    lacking = None if stamp is None else set(stamp.schemas) - _frozen().keys()
    if lacking is not None and not lacking:
        return _finding(_SCHEMAS, "ok", "this version has all schemas of the last one")
    for topic in sorted(set(existing) - {topics.REPORTS.name}):  # reports are replaced within seconds
        with contextlib.closing(bus.stored_records(data_dir, topic)) as records:
            for each in records:
                event_type = cloudevents.attributes_of(each.headers).type
                if event_type not in types and topic not in declared:
                    break  # a user's topic, whose schemas are on the bus or in a registry
                schema = _schema_id(each)
                is_ours = event_type in types if lacking is None else schema in lacking
                if is_ours and schema is not None and schema not in _frozen():
                    writer = f"Sixfold {stamp.release}" if stamp else "the version of Sixfold that wrote it"
                    place = f"{topic}:{each.partition}:{each.offset}"
                    detail = f"the event {place} ({event_type}) has schema {schema}, which this version lacks"
                    return _finding(_SCHEMAS, "refused", f"{detail}; use {writer}, or a later one")
    return _finding(_SCHEMAS, "ok", "this version has the schemas of all stored events")


def _schema_id(stored: bus.Record) -> int | None:
    try:
        found = avro.read(stored.value or b"", stored.headers).identifier
    except DecodeError:
        return None
    return found if isinstance(found, int) else None
