"""Finds out whether this version of Sixfold can read a data directory. Only the function `record` writes anything.

There are two sources. The first is `formats.json`, which names the formats of the version that last started in the
directory. It also covers data without a version number, and formats that this version does not know. The second is the
version numbers in the data itself. They also reveal data that was copied into the directory.
"""

from __future__ import annotations

import functools
import importlib.metadata
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Literal

import msgspec

from sixfold import bus, capability, errors
from sixfold.capability import Format, FormatError
from sixfold.catalog import Catalog, load_catalog
from sixfold.files import private_files, state_file
from sixfold.supervisor import unreadable_events
from sixfold.supervisor.unreadable_events import load_frozen_schemas
from sixfold.topics import plan as topic_plan

FILE = "formats.json"
LOG = Format(
    name="bus.log", summary="The embedded log", version=4, path="bus", probe="sixfold.supervisor.formats:log_versions"
)
RUNTIME = (
    Format(name="layout", summary="Directories, credentials and other small files", version=4),
    LOG,
    Format(name="tables", summary="Rows of tables, timers and ids of handled events", version=3),
)
_SETTINGS = "bus.topics"
_SCHEMAS = "bus.events"
_SUMMARIES = {_SETTINGS: "Settings of topics", _SCHEMAS: "Schemas of the events of Sixfold's services"}

Verdict = Literal["ok", "warning", "rejected"]


class Stamp(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `formats.json`: which release last used a data directory, and with which data formats.

    Later releases may add fields, but must keep these.
    """

    release: str
    """Version of Sixfold."""
    formats: dict[str, int]
    schemas: list[int]
    """Ids of all frozen schemas of that version."""


STAMP = state_file.StateFile(
    FILE, Stamp, on_damage="refuse", fix="delete it if you know that no newer version has used the directory"
)


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking one format of stored data: whether this version of Sixfold can read it."""

    format: str
    summary: str
    verdict: Verdict
    """`rejected` if this version cannot read the data. `warning` if it could not be checked, or is not used."""
    detail: str


def list_installed() -> tuple[Format, ...]:
    """Returns the formats of stored data that the runtime and all installed capabilities declare."""
    return (
        *RUNTIME,
        *(data_format for provider in load_catalog().capabilities for data_format in provider.formats),
    )


def read(data_dir: Path) -> Stamp | None:
    """Reads `formats.json`; None if no version has started in the directory. Raises FormatError or OSError."""
    try:
        return STAMP.read(data_dir / FILE)
    except state_file.DamagedFileError as error:
        raise FormatError(str(error)) from error


def is_current(data_dir: Path) -> bool:
    """Whether `formats.json` in `data_dir` matches this version of Sixfold. Raises FormatError or OSError."""
    stamp = read(data_dir)
    return stamp is not None and stamp == _build_stamp(stamp)


def record(data_dir: Path) -> None:
    """Writes this version of Sixfold and its data formats to `formats.json` in `data_dir`.

    Call it before any data is written. Raises SixfoldError or OSError.
    """
    if not is_current(data_dir):
        data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        try:
            STAMP.write(data_dir / FILE, _build_stamp(read(data_dir)))
        except private_files.PrivateFileError as error:  # a full disk is a failure, not wrong usage
            raise errors.SixfoldError(str(error)) from error


def claim(data_dir: Path, bus_url: str) -> None:
    """Checks that this version of Sixfold can read `data_dir`, and writes its format versions to `formats.json`.

    Does nothing if that file is up to date. Raises FormatError.
    """
    if not is_current(data_dir):
        require_readable(data_dir, bus_url)
        record(data_dir)


def _build_stamp(before: Stamp | None) -> Stamp:
    """Returns the content of `formats.json` for this version of Sixfold.

    `before` is the file's old content. Its entries for formats that the installed code does not know are kept.
    """
    formats = {
        **(before.formats if before else {}),
        **{data_format.name: data_format.version for data_format in list_installed()},
    }
    return Stamp(release=_get_release(), formats=formats, schemas=sorted(load_frozen_schemas()))


def require_readable(data_dir: Path, bus_url: str, catalog: Catalog | None = None) -> None:
    """Raises FormatError if `data_dir` has data in a format that this version of Sixfold cannot read.

    Damaged data is not an error here. The code that uses the data reports it.
    """
    _raise_if_rejected(data_dir, check(data_dir, bus_url, catalog))


def require_known_formats(data_dir: Path) -> None:
    """Raises FormatError if another version has noted a format in `formats.json` that this one cannot read.

    It is for commands and clients, and reads no other file.
    """
    try:
        stamp = read(data_dir)
    except FormatError, OSError:  # a start and `sixfold doctor` report that
        return
    if stamp is not None and stamp.release != _get_release():
        findings = [_check_format(data_dir, data_format, stamp, probe=False) for data_format in list_installed()]
        _raise_if_rejected(data_dir, findings)


def _raise_if_rejected(data_dir: Path, findings: Collection[Finding]) -> None:
    rejected = [finding.detail for finding in findings if finding.verdict == "rejected"]
    if rejected:
        raise FormatError(
            f"this version of Sixfold cannot use {data_dir}, and has changed nothing: {rejected[0]}. "
            "`sixfold doctor --upgrade` shows all formats"
        )


def check(data_dir: Path, bus_url: str, catalog: Catalog | None = None, *, outside: bool = False) -> list[Finding]:
    """Checks for each format of stored data whether this version of Sixfold can read what is in `data_dir`.

    If `catalog` is given, also compares the topics with their declarations in that catalog. If `outside` is true, also
    checks data outside the directory, which may need the network. Raises FormatError or OSError if the directory's file
    `formats.json` cannot be read.
    """
    stamp = read(data_dir)
    is_embedded = bus_url.startswith("embedded:")
    formats = {data_format.name: data_format for data_format in list_installed()}
    findings = {
        name: _check_format(
            data_dir,
            data_format,
            stamp,
            probe=(outside or not data_format.is_outside) and (is_embedded or data_format != LOG),
        )
        for name, data_format in formats.items()
    }
    for name, version in stamp.formats.items() if stamp else ():
        unused = f"format {version} belongs to another version or a capability that is not installed; its data stays"
        findings.setdefault(name, Finding(format=name, summary="Unknown", verdict="warning", detail=unused))
    if not is_embedded:
        on_bus = [
            _build_finding(name, "warning", "not checked, because the topics are on Kafka") for name in _SUMMARIES
        ]
    elif findings[LOG.name].verdict != "ok":
        on_bus = [_build_finding(name, "warning", "not checked, because the log cannot be read") for name in _SUMMARIES]
    else:
        on_bus = list(_check_bus(data_dir, stamp, catalog))
    return [*findings.values(), *on_bus]


def _check_format(data_dir: Path, declared: Format, stamp: Stamp | None, *, probe: bool) -> Finding:
    def build_finding(verdict: Verdict, detail: str) -> Finding:
        return Finding(format=declared.name, summary=declared.summary, verdict=verdict, detail=detail)

    readable = range(declared.oldest or declared.version, declared.version + 1)
    reads = f"{readable[0]} to {readable[-1]}" if len(readable) > 1 else f"{declared.version}"
    if stamp is not None and (stamped := stamp.formats.get(declared.name, declared.version)) not in readable:
        return build_finding(
            "rejected",
            f"Sixfold {stamp.release} has used {declared.name} in format {stamped}, expected {reads}; "
            f"use that version, or restore a backup from before it",
        )
    versions: set[int] = set()
    try:
        if probe and declared.probe and (data_dir / declared.path).exists():
            for location, version in capability.resolve(declared.probe)(data_dir):
                if version not in readable:
                    writer = "a newer" if version > declared.version else "an older"
                    raise FormatError(
                        f"{location} has format {version}, expected {reads}; use {writer} version of Sixfold"
                    )
                versions.add(version)
    except FormatError as error:
        return build_finding("rejected", str(error))
    except (errors.SixfoldError, OSError) as error:
        return build_finding("warning", f"not checked: {error}")
    versions_text = f"found {', '.join(map(str, sorted(versions)))}; " if versions else ""
    return build_finding("ok", f"{versions_text}this version reads {reads}")


def log_versions(data_dir: Path) -> Iterator[tuple[str, int]]:
    """Yields the path and the format version of the embedded bus's log in `data_dir`, if there is one."""
    if (log := bus.inspect_log(data_dir)) is not None:
        yield str(log.path), log.version


def _build_finding(name: str, verdict: Verdict, detail: str) -> Finding:
    return Finding(format=name, summary=_SUMMARIES[name], verdict=verdict, detail=detail)


def _check_bus(data_dir: Path, stamp: Stamp | None, catalog: Catalog | None) -> Iterator[Finding]:
    """Checks that this version of Sixfold can use the embedded bus's topics and read the events in them."""
    try:
        log = bus.inspect_log(data_dir)
        existing = log.topics if log else {}
        declared = catalog.resolve_topics(existing) if catalog and existing else ()
        conflicts = [step for step in topic_plan.plan(declared, existing).conflicts if "partitions" in step.changes]
        if log and log.unreadable:
            yield _build_finding(
                _SETTINGS, "rejected", f"{log.unreadable[0]}; use the newer version of Sixfold that wrote it"
            )
        elif conflicts:
            actual, expected = conflicts[0].changes["partitions"]
            detail = f"topic {conflicts[0].topic!r} exists with {actual} partitions, expected {expected}"
            yield _build_finding(
                _SETTINGS, "rejected", f"{detail}; `sixfold topics apply --dry-run --all` shows what can be done"
            )
        else:
            yield _build_finding(_SETTINGS, "ok", f"{len(existing)} topics")
        yield _check_events(data_dir, stamp, existing)
    except bus.BusError as error:
        yield _build_finding(_SCHEMAS, "warning", f"not checked: {error}")


def _check_events(data_dir: Path, stamp: Stamp | None, existing: Collection[str]) -> Finding:
    """Checks that this version can read Sixfold's own events in the embedded log.

    The log is searched only if the version in `stamp`, which last used it, is later or unknown.
    """
    if stamp is None:
        writer = "the version of Sixfold that wrote it"
        problem = unreadable_events.find_unknown_schema(data_dir, existing)
    else:
        writer = f"Sixfold {stamp.release}"
        newer_schemas = set(stamp.schemas) - load_frozen_schemas().keys()
        if not newer_schemas and _parse_release(stamp.release) <= _parse_release(_get_release()):
            return _build_finding(_SCHEMAS, "ok", "this version has all schemas of the last one")
        problem = unreadable_events.find_unreadable(data_dir, existing, newer_schemas)
    if problem:
        return _build_finding(_SCHEMAS, "rejected", f"{problem}; use {writer}, or a later one")
    return _build_finding(_SCHEMAS, "ok", "this version has the schemas of all stored events")


@functools.cache
def _get_release() -> str:
    return importlib.metadata.version("sixfold")


def _parse_release(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)]
