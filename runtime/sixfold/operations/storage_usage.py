"""The places where a system's data accumulates, each with its size and the rule that limits it.

A capability declares its places in `Capability.stores`. A topic with a retention needs no declaration.
"""

from __future__ import annotations

import contextlib
import fnmatch
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from sixfold.bus.base import Cleanup, TopicSpec
from sixfold.capability import Store
from sixfold.catalog import Catalog


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """The size of a directory, a topic or a table, and its bound."""

    kind: str
    name: str
    size_bytes: int | None
    """None if it is not known, as on Kafka."""
    rule: str
    grows: bool
    is_declared: bool = True


def measure(data_dir: Path, catalog: Catalog, topics: Mapping[str, TopicSpec], sizes: Mapping[str, int]) -> list[Usage]:
    """Returns the usage of all directories, topics and tables, largest first. Reads the size of each file.

    `sizes` has the bytes of topics by name, and of tables by `<function>/<table>`, as far as they are known.
    """
    stores = [store for capability in catalog.capabilities for store in capability.stores]
    directories = [store for store in stores if store.kind == "directory"]
    usages = [
        _build_usage("directory", name, _measure_directory(data_dir / name), stores)
        for name in _list_directories(data_dir, "", directories)
    ]
    usages += [_build_topic_usage(spec, sizes.get(name), stores) for name, spec in topics.items()]
    tables = (f"{function.name}/{table}" for function in catalog.functions.values() for table in function.tables)
    usages += [
        _build_usage("table", name, sizes.get(name, 0 if sizes or not topics else None), stores) for name in tables
    ]
    return sorted(usages, key=lambda usage: (-(usage.size_bytes or 0), usage.kind, usage.name))


def describe_retention(spec: TopicSpec) -> str:
    """Returns for people how long a topic keeps its records."""
    if spec.cleanup is Cleanup.COMPACT:
        return "the newest of each key"
    limits = []
    if spec.retention_ms is not None:
        hours = spec.retention_ms / 3_600_000
        if hours > 48:
            retention = f"{hours / 24:g} days"
        elif hours == 1:
            retention = "1 hour"
        else:
            retention = f"{hours:g} hours"
        limits.append(retention)
    if spec.retention_bytes is not None:
        limits.append(f"up to {spec.retention_bytes / 1e6:,.0f} MB in each partition")
    return ", ".join(limits) or "forever"


def _build_topic_usage(spec: TopicSpec, size_bytes: int | None, stores: Sequence[Store]) -> Usage:
    rule = describe_retention(spec)
    if spec.has_retention:
        return Usage(kind="topic", name=spec.name, size_bytes=size_bytes, rule=rule, grows=False)
    usage = _build_usage("topic", spec.name, size_bytes, stores)
    return usage if usage.is_declared else msgspec.structs.replace(usage, rule=rule)


def _build_usage(kind: str, name: str, size_bytes: int | None, stores: Sequence[Store]) -> Usage:
    for store in stores:
        if store.kind == kind and fnmatch.fnmatchcase(name, store.pattern):
            return Usage(kind=kind, name=name, size_bytes=size_bytes, rule=store.rule, grows=store.grows)
    rule = "no bound is declared"
    return Usage(kind=kind, name=name, size_bytes=size_bytes, rule=rule, grows=True, is_declared=False)


def _list_directories(data_dir: Path, prefix: str, stores: Iterable[Store]) -> Iterator[str]:
    """Yields the directories below `prefix`. One whose subdirectories have their own bounds is replaced by these."""
    for path in sorted((data_dir / prefix).glob("*")):
        name = prefix + path.name
        if any(store.pattern.startswith(f"{name}/") for store in stores):
            yield from _list_directories(data_dir, f"{name}/", stores)
        elif path.is_dir():
            yield name


def _measure_directory(directory: Path) -> int:
    size_bytes = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(OSError):  # deleted meanwhile
                size_bytes += os.lstat(os.path.join(parent, name)).st_blocks * 512
    return size_bytes
