"""Loads named time zones into MariaDB, from the Python package `tzdata`.

The primary loads them with ordinary statements. So they are in the log, and all servers, clones and restores have the
same rules, whichever `tzdata` their machines have.

Source: RFC 8536 (TZif), and MariaDB Knowledge Base, "mysql.time_zone_transition Table".
"""
# ruff: noqa: S608 (all values are numbers or quoted)

from __future__ import annotations

import asyncio
import bisect
import datetime
import importlib.resources
import io
import itertools
import struct
import zoneinfo
from collections.abc import Iterator
from typing import NamedTuple

import tzdata  # type: ignore[import-untyped]

from sixfold_functions.mysql.replication import protocol

VERSION: str = tzdata.IANA_VERSION
END_S = 1 << 32
"""MariaDB converts only the times that a TIMESTAMP can hold: from 1970 to 2038, and since 11.5 to 2106."""
TRANSITIONS_MAX = 278
"""MariaDB treats a zone with more transitions as unknown: it holds 370 of them, and 420 ranges of local time, of which
two transitions need three."""
_STEP_S = 60 * 86_400
"""Yearly rules change the offset less often than this."""
_HEADER = struct.Struct(">20x6I")
_TABLES = ("time_zone", "time_zone_transition_type", "time_zone_transition")


class LocalTime(NamedTuple):
    """The kind of local time that a zone has between two transitions."""

    offset_s: int
    is_dst: bool
    abbreviation: str


class Zone(NamedTuple):
    """The rules of a time zone from 1970 to `END_S`."""

    first: LocalTime
    transitions: tuple[tuple[int, LocalTime], ...]
    """Seconds since 1970 in UTC, and the local time from then on."""


def read_zones() -> dict[Zone, list[str]]:
    """Returns each distinct zone of `tzdata` with its names."""
    package = importlib.resources.files("tzdata")
    names_by_file = dict[bytes, list[str]]()
    for name in sorted((package / "zones").read_text().split()):
        names_by_file.setdefault((package / "zoneinfo" / name).read_bytes(), []).append(name)
    zones: dict[Zone, list[str]] = {}
    for content, names in names_by_file.items():
        zones.setdefault(_parse_zone(content), []).extend(names)
    return zones


def _parse_zone(content: bytes) -> Zone:
    rules = zoneinfo.ZoneInfo.from_file(io.BytesIO(content))
    times = [time_s for time_s in _read_transition_times(content) if 0 < time_s < END_S]
    if b"," in content.splitlines()[-1]:  # a yearly rule follows the listed transitions
        times += _find_transitions(rules, max(times, default=0))
    del times[TRANSITIONS_MAX:]
    return Zone(_get_local_time(rules, 0), tuple((time_s, _get_local_time(rules, time_s)) for time_s in times))


def _read_transition_times(content: bytes) -> tuple[int, ...]:
    """Returns the times that the second, 64-bit block of a TZif file lists."""
    ut_flags, standard_flags, leaps, times, types, characters = _HEADER.unpack_from(content)
    start = _HEADER.size + 5 * times + 6 * types + characters + 8 * leaps + standard_flags + ut_flags
    return struct.unpack_from(f">{_HEADER.unpack_from(content, start)[3]}q", content, start + _HEADER.size)


def _find_transitions(rules: zoneinfo.ZoneInfo, after_s: int) -> Iterator[int]:
    def get_offset(time_s: int) -> datetime.timedelta | None:
        return datetime.datetime.fromtimestamp(time_s, rules).utcoffset()

    samples = [(time_s, get_offset(time_s)) for time_s in (*range(after_s, END_S, _STEP_S), END_S - 1)]
    for (low_s, before), (high_s, after) in itertools.pairwise(samples):
        if before != after:
            yield low_s + bisect.bisect(range(low_s, high_s), False, key=lambda time_s: get_offset(time_s) != before)


def _get_local_time(rules: zoneinfo.ZoneInfo, time_s: int) -> LocalTime:
    moment = datetime.datetime.fromtimestamp(time_s, rules)
    offset = moment.utcoffset() or datetime.timedelta()
    return LocalTime(int(offset.total_seconds()), bool(moment.dst()), moment.tzname() or "")


async def load(primary: protocol.Connection) -> int:
    """Loads or updates all zones, as the operator. Returns the number of names. Raises SqlError.

    The tables have no transactions. So the rules get new ids, and one statement then moves the names to them: no query
    finds a zone missing, and an interrupted call can be repeated. A server keeps a zone that it has used until it
    restarts.
    """
    zones = await asyncio.to_thread(read_zones)
    await primary.execute("DO GET_LOCK('sixfold.time_zones', 3600)")
    (last_id,) = await primary.values("SELECT COALESCE(MAX(time_zone_id), 0) FROM mysql.time_zone")
    ids = []
    types = []
    transitions = []
    names = []
    for zone_id, (zone, zone_names) in enumerate(zones.items(), int(last_id) + 1):
        first = zone.first._replace(is_dst=False)  # before the first transition, MariaDB uses the first standard time
        local_times = list(dict.fromkeys([first, *(local_time for _, local_time in zone.transitions)]))
        ids.append(f"({zone_id},'N')")
        types += [
            f"({zone_id},{number},{offset_s},{is_dst:d},{protocol.quote(abbreviation)})"
            for number, (offset_s, is_dst, abbreviation) in enumerate(local_times)
        ]
        transitions += [f"({zone_id},{time_s},{local_times.index(after)})" for time_s, after in zone.transitions]
        names += [f"({protocol.quote(name)},{zone_id})" for name in zone_names]
    for table, rows in zip(_TABLES, (ids, types, transitions), strict=True):
        await primary.execute(f"INSERT INTO mysql.{table} VALUES {','.join(rows)}")
    await primary.execute(
        f"INSERT INTO mysql.time_zone_name VALUES {','.join(names)} "
        "ON DUPLICATE KEY UPDATE time_zone_id=VALUES(time_zone_id)"
    )
    if int(last_id):
        # A name that `tzdata` has dropped keeps its rules. No statement may write one of these tables and read another.
        used = await primary.query("SELECT DISTINCT time_zone_id FROM mysql.time_zone_name")
        unused = f"time_zone_id NOT IN ({','.join(row['time_zone_id'] for row in used)})"
        await primary.execute(*(f"DELETE FROM mysql.{table} WHERE {unused}" for table in _TABLES))
    await primary.execute("DO RELEASE_LOCK('sixfold.time_zones')")
    return len(names)
