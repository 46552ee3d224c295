"""`sixfold volume retain`: how long and how many records a volume keeps."""

from __future__ import annotations

import re
from typing import Annotated

import msgspec
import typer

from sixfold import errors, publisher
from sixfold.bus.base import Bus
from sixfold.cli import base
from sixfold.cli.command import Result, command
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold_events.types.volume import VolumeRetentionSet
from sixfold_functions.volume import topics
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.writer import retention

_AGE_S_MIN = 60
_AGE_S_MAX = 999_999 * 86_400
_SIZE = re.compile(r"(\d{1,6})(MiB|GiB|TiB)")
_SIZE_BYTES = {"MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}


class Rule(msgspec.Struct, frozen=True, kw_only=True):
    """The retention rule of a volume: the maximum age of its records, and the maximum size of its log."""

    volume: str
    age_ms: int
    """0: no limit by age."""
    bytes: int
    """Maximum size of a storage node's log; 0: no limit by size."""


@command()
async def retain(
    ctx: typer.Context,
    age: Annotated[
        str | None, typer.Option("--age", help="Maximum age of records: 90m, 12h, 7d.", metavar="AGE")
    ] = None,
    size: Annotated[
        str | None,
        typer.Option("--size", help="Maximum size of a node's log: 10GiB.", metavar="SIZE"),
    ] = None,
    forever: Annotated[bool, typer.Option("--forever", help="Keep all records (the default).")] = False,
    volume: Annotated[str, typer.Option("--volume", help="Name of the volume.")] = placement.DEFAULT_VOLUME,
) -> Result:
    """Limit the age or the total size of a volume's records. Without options, show the limits.

    Records beyond one of the limits are deleted permanently, in segments of 64 MiB, once no reader and no backup needs
    them.

    Example:  sixfold volume retain --age 7d --size 10GiB
    """
    limits = parse_options(age, size, forever=forever)
    async with base.process(ctx) as process:
        bus = process.require_bus()
        if limits is None:
            await bus.create_topics(topics.build_specs(volume))
            stored_rule = await retention.read_rule(bus, process.registry, volume)
            limits = (stored_rule.age_ms, stored_rule.bytes) if stored_rule else (0, 0)
        else:
            await set_rule(bus, volume, *limits, clock=process.clock)
    rule = Rule(volume=volume, age_ms=limits[0], bytes=limits[1])
    return Result(rule, format_rule(rule))


def parse_options(age: str | None, size: str | None, *, forever: bool) -> tuple[int, int] | None:
    """Parses the command-line options for a volume's retention. Returns the age in milliseconds and the size in bytes.

    Returns None if no option is given. Raises UsageError.
    """
    if forever and (age or size):
        raise errors.UsageError("--forever keeps all records; do not use it with --age or --size")
    if forever:
        return 0, 0
    if age is None and size is None:
        return None
    return _parse_age_ms(age), _parse_size(size)


def _parse_age_ms(text: str | None) -> int:
    if text is None:
        return 0
    age_s = times.parse_duration(text)
    if age_s is None or not _AGE_S_MIN <= age_s <= _AGE_S_MAX:
        raise errors.UsageError(f"--age {text}: expected minutes, hours or days, for example 90m, 12h or 7d")
    return age_s * 1000


def _parse_size(text: str | None) -> int:
    if text is None:
        return 0
    match = _SIZE.fullmatch(text)
    if match is None or not int(match.group(1)):
        raise errors.UsageError(f"--size {text}: expected bytes, for example 512MiB, 10GiB or 1TiB")
    return int(match.group(1)) * _SIZE_BYTES[match.group(2)]


async def set_rule(bus: Bus, volume: str, age_ms: int, bytes_max: int, *, clock: clocks.Clock) -> None:
    """Sets a volume's retention: the maximum age and total size of its records. 0 means no limit. Raises UsageError."""
    await bus.create_topics(topics.build_specs(volume))
    event = VolumeRetentionSet(volume=volume, age_ms=age_ms, bytes=bytes_max)
    record = publisher.create_record(
        event, source="/volumes/retain", clock=clock, partition=0, topic=placement.topics(volume).retention
    )
    await bus.publish([record])


def format_rule(rule: Rule) -> str:
    """Formats a retention rule for users."""
    age = f"the last {rule.age_ms / 3_600_000:g} h"
    size = f"the newest {rule.bytes / (1 << 30):g} GiB of a node's log"
    limits = [text for text, limit in ((age, rule.age_ms), (size, rule.bytes)) if limit]
    if not limits:
        return f"volume {rule.volume} keeps all its records"
    return f"volume {rule.volume} keeps {', of these '.join(limits)}, and what a reader or a backup still needs"
