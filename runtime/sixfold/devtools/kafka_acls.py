"""Minimal Kafka ACLs of functions, derived from their declarations. Free of I/O.

A function reads its topics with its consumer group, and topics in `reads=`. It writes its events, dead letters, table
changelogs, schemas and metrics. Topics must be created by an administrator (`sixfold topics apply`); a function creates
only its changelogs. Source: Apache Kafka documentation, Authorization and ACLs.
"""

from __future__ import annotations

import fnmatch
import re
import shlex
from collections.abc import Iterable, Sequence
from typing import Any, Literal

import msgspec

from sixfold import encryption, key_by
from sixfold.bus.kafka.state import changelog
from sixfold.functions import NAMED_TIMERS_TABLE, PROGRESS_TABLE, SEEN_TABLE, AnyFunction
from sixfold.schema_registry.announcements import filter_user_types
from sixfold.state import timers
from sixfold.topics import REPLIES, REPORTS, SCHEMAS, TICKS
from sixfold.topology import Topology

PRINCIPAL = "User:{function}"
"""Template of a function's principal."""
TRANSACTIONS = "sixfold:{group}:"
"""Prefix of a group's transactional ids. There is one for each input partition."""
_READ = ("Read", "Describe", "DescribeConfigs")
_WRITE = ("Write", "Describe", "DescribeConfigs")
_DESCRIBE = ("Describe", "DescribeConfigs")
_OWN = ("Read", "Write", "Create", "Describe", "DescribeConfigs")
_GLOB = re.compile(r"[*?\[]")

Resource = Literal["topic", "group", "transactional-id"]
Pattern = Literal["literal", "prefixed"]


class Grant(msgspec.Struct, frozen=True, kw_only=True):
    """One Kafka ACL that a function needs: the operations that its principal may do on one resource."""

    function: str
    principal: str
    resource: Resource
    name: str
    pattern: Pattern = "literal"
    operations: tuple[str, ...]
    """Operations with the names of Kafka's tools."""
    reason: str
    """The reason for the permission."""


def list_required_grants(
    function: AnyFunction,
    topics: Iterable[str],
    *,
    template: str = PRINCIPAL,
    key_topics: tuple[str, str] | None = None,
    topology: Topology | None = None,
) -> list[Grant]:
    """Returns the Kafka ACLs that `function` needs, including those of its `NAME.key-by`, which runs in its process.

    `topics` are the names of the existing topics; the function's topic patterns are matched against them. `template`
    gives the principal, with `{function}` for the function's name. `key_topics` are the request topic and the reply
    topic for encryption keys. `topology` has the function's application; by default, it has no other function.
    """
    owner = function.target if isinstance(function, key_by.KeyByFunction) else function
    principal = template.replace("{function}", owner.name)
    topology, topics = topology or Topology([owner]), list(topics)
    return [
        grant
        for part in key_by.expand([function])
        for grant in _list_own_grants(part, principal, topics, key_topics, topology)
    ]


def _list_own_grants(
    function: AnyFunction,
    principal: str,
    topics: Sequence[str],
    key_topics: tuple[str, str] | None,
    topology: Topology,
) -> list[Grant]:
    grants: dict[tuple[Resource, str, Pattern], Grant] = {}
    if isinstance(function, key_by.KeyByFunction):
        key_topics = None  # it decrypts nothing

    def allow(
        resource: Resource, name: str, operations: Sequence[str], reason: str, pattern: Pattern = "literal"
    ) -> None:
        resource_key = resource, name, pattern
        existing = grants.get(resource_key)
        merged = dict.fromkeys((*(existing.operations if existing else ()), *operations))
        reasons = f"{existing.reason}; {reason}" if existing and reason not in existing.reason else reason
        grants[resource_key] = Grant(
            function=function.name,
            principal=principal,
            resource=resource,
            name=name,
            pattern=pattern,
            operations=tuple(merged),
            reason=reasons,
        )

    for name, pattern in _list_inputs(function, topics):
        allow("topic", name, _READ, "consumes", pattern)
    for upstream in topology.get_upstream(function.name):
        reason = f"awaits {upstream.name}"
        allow("group", upstream.name, ("Describe",), reason)
        allow("topic", upstream.retry_topic, _DESCRIBE, reason)
        for name, pattern in _list_inputs(upstream, topics):
            allow("topic", name, _DESCRIBE, reason, pattern)
    for cls in function.reads:
        allow("topic", cls.__event__.topic, _READ, "reads")
    for topic in (cls.__event__.topic for cls in function.deletes):
        allow("topic", topic, ("Delete", *_DESCRIBE), "deletes records")
        for consumer in topology.list_consumers(topic):
            allow("group", consumer, ("Describe",), f"awaits {consumer}")
    allow("group", function.name, ("Read", "Describe"), "its consumer group")
    for topic in function.output_topics:
        allow("topic", topic, _WRITE, "emits")
    # Redriven dead letters arrive in the retry topic in every mode. Without access, they would be lost silently.
    retries = (*_READ, "Write") if function.uses_retry_topic else _READ
    allow("topic", function.retry_topic, retries, "retries" if function.uses_retry_topic else "redriven dead letters")
    allow("topic", function.dead_letter_topic, _WRITE, "dead letters")
    tables = list_tables(function, topology)
    for table in tables:
        allow("topic", changelog.format_topic_name(function.name, table), _OWN, f"table {table}")
    if tables or function.delivery == "exactly-once":
        prefix = TRANSACTIONS.replace("{group}", function.name)
        allow("transactional-id", prefix, ("Write", "Describe"), "transactions", "prefixed")
    if key_topics is not None and encryption.has_encrypted_fields(
        (*function.on, *function.emits, *function.replies, *function.reads)
    ):
        allow("topic", key_topics[0], _WRITE, "requests keys for encrypted fields")
        allow("topic", key_topics[1], _READ, "receives keys for encrypted fields")
    if filter_user_types((*function.on, *function.reads)):
        allow("topic", SCHEMAS.name, _READ, "reads schemas of consumed events")
    if filter_user_types((*function.emits, *function.replies)):
        allow("topic", SCHEMAS.name, _WRITE, "announces schemas of emitted events")
    allow("topic", REPORTS.name, _WRITE, "publishes metrics")
    allow("topic", REPLIES.name, _WRITE, "replies to requests")
    ticks = (*_READ, "Write") if function.every is not None else ("Describe",)
    allow("topic", TICKS.name, ticks, "schedule events" if function.every is not None else "checked at the start")
    return list(grants.values())


def list_tables(function: AnyFunction, topology: Topology) -> tuple[str, ...]:
    """All tables that the function may write, including internal ones."""
    tables = list(function.tables)
    if function.emits or function.every is not None or function.uses_retry_topic:
        tables.append(timers.TABLE)
    if function.emits:
        tables.append(NAMED_TIMERS_TABLE)
    if function.delivery == "effectively-once":
        tables.append(SEEN_TABLE)
    if function.ordering == "time" or (function.tables and topology.forwards_origin(function.name)):
        tables.append(PROGRESS_TABLE)
    return tuple(tables)


def _list_inputs(function: AnyFunction, topics: Iterable[str]) -> list[tuple[str, Pattern]]:
    """Returns the topics that `function` consumes, as the (name, pattern type) pairs of Kafka ACLs."""
    named: list[tuple[str, Pattern]] = [(topic, "literal") for topic in function.topics]
    return [*named, *_to_acl_patterns(function.topic_patterns, topics)]


def _to_acl_patterns(patterns: Iterable[str], topics: Iterable[str]) -> Iterable[tuple[str, Pattern]]:
    """Converts topic patterns to the (name, pattern type) pairs of Kafka ACLs.

    Kafka has only literal names, prefixes and `*`. Any other pattern is replaced by the `topics` that match it.
    """

    topic_names = sorted(topics)
    for pattern in patterns:
        prefix = pattern.removesuffix("*")
        if not _GLOB.search(pattern):
            yield pattern, "literal"
        elif pattern == "*":
            yield "*", "literal"
        elif pattern.endswith("*") and not _GLOB.search(prefix):
            yield prefix, "prefixed"
        else:
            for name in fnmatch.filter(topic_names, pattern):
                yield name, "literal"


def to_commands(grants: Iterable[Grant], *, bootstrap: str, config: str = "") -> list[str]:
    """Returns one `kafka-acls.sh` command line for each ACL in `grants`."""
    options = f"--bootstrap-server {_quote(bootstrap)}" + (f" --command-config {_quote(config)}" if config else "")
    return [
        f"kafka-acls.sh {options} --add --allow-principal {_quote(grant.principal)}"
        + "".join(f" --operation {operation}" for operation in grant.operations)
        + f" --{grant.resource} {_quote(grant.name)} --resource-pattern-type {grant.pattern}"
        for grant in dict.fromkeys(grants)
    ]


def _quote(text: str) -> str:
    """Quotes `text` for a shell. A variable such as `$KAFKA` gets double quotes, so that the shell expands it."""

    return f'"{text}"' if re.fullmatch(r"\$[A-Z_]+", text) else shlex.quote(text)


_STRIMZI = {"topic": "topic", "group": "group", "transactional-id": "transactionalId"}
_NOT_IN_NAMES = re.compile(r"[^a-z0-9.-]+")


def to_strimzi(grants: Iterable[Grant], *, cluster: str) -> list[dict[str, Any]]:
    """Converts the ACLs in `grants` to KafkaUser resources for the Strimzi operator, one for each principal."""
    users: dict[str, list[Grant]] = {}
    for grant in grants:
        users.setdefault(grant.principal.removeprefix("User:"), []).append(grant)
    return [
        {
            "apiVersion": "kafka.strimzi.io/v1beta2",
            "kind": "KafkaUser",
            "metadata": {
                "name": _NOT_IN_NAMES.sub("-", name.lower()).strip("-."),
                "labels": {"strimzi.io/cluster": cluster},
            },
            "spec": {
                "authentication": {"type": "scram-sha-512"},
                "authorization": {
                    "type": "simple",
                    "acls": [
                        {
                            "resource": {
                                "type": _STRIMZI[grant.resource],
                                "name": grant.name,
                                "patternType": "prefix" if grant.pattern == "prefixed" else "literal",
                            },
                            "operations": list(grant.operations),
                            "host": "*",
                        }
                        for grant in user_grants
                    ],
                },
            },
        }
        for name, user_grants in users.items()
    ]
