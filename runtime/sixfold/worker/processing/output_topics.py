"""Creates the topics that match a pattern of `emits=`, when a handler first emits to them."""

from __future__ import annotations

from collections.abc import Collection

import structlog

from sixfold import errors
from sixfold.bus.base import Bus, BusRejectedError, TopicConflictError, TopicRejectedError, TopicSpec
from sixfold.declaration.functions import AnyFunction
from sixfold.process import Process

TOPICS_MAX = 256
"""A function creates no topic while this many match its patterns. The names can come from outside, and each topic takes
files and memory in the brokers. ISO 3166 has 249 countries."""


async def list_names(bus: Bus, function: AnyFunction) -> tuple[str, ...]:
    """Returns the topics to which `function` emits, with the existing ones that match its patterns. Raises BusError."""
    return function.resolve_outputs(await bus.count_partitions() if function.output_patterns else ())


async def ensure(process: Process, function: AnyFunction, names: Collection[str]) -> dict[str, TopicSpec]:
    """Returns the settings of the output topics `names`, and creates the missing ones.

    Raises PermanentError at the limit, DeclarationError if the bus forbids a topic, and BusError.
    """
    bus = process.require_bus()
    specs = await bus.topics(names)
    missing = [process.topic_settings.get(name, TopicSpec(name=name)) for name in sorted(names) if name not in specs]
    if not missing:
        return specs

    count = len(await list_names(bus, function)) - len(function.output_topics)
    if count + len(missing) > TOPICS_MAX:
        raise errors.PermanentError(
            f"cannot create the topic {missing[-1].name}: {count} topics match {', '.join(function.output_patterns)}, and "
            f"a function creates at most {TOPICS_MAX}. Create it with `sixfold topics create`, and redrive this record"
        )
    try:
        await bus.create_topics(missing)
    except TopicConflictError:  # another client has created one with other settings
        return await ensure(process, function, names)
    except (BusRejectedError, TopicRejectedError) as error:
        raise errors.DeclarationError(
            f"{function.name} cannot create the topic {missing[0].name}: {error}. Create it, or allow the function to"
        ) from error
    for spec in missing:
        structlog.get_logger().info(
            "created a topic", action="topic.created", topic=spec.name, partitions=spec.partitions
        )
    return specs | {spec.name: spec for spec in missing}
