"""Minimal Kafka ACLs of functions, derived from `topics.list_uses`. Free of I/O.

A function may create only the topics that match a pattern of its `emits=`. For the others, an administrator runs
`sixfold topics apply` first. Source: Apache Kafka documentation,
Authorization and ACLs.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from typing import Any, Literal

import msgspec

from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.topics import Resource, Use, list_server_uses, list_uses

PRINCIPAL = "User:{function}"
"""Template of a function's principal."""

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
    has_server: bool = False,
) -> list[Grant]:
    """Returns the Kafka ACLs that `function` needs, including those of its `NAME.key-by`, which runs in its process.

    `topics` are the names of the existing topics; the function's topic patterns are matched against them. `template`
    gives the principal, with `{function}` for the function's name. `key_topics` are the request topic and the reply
    topic for encryption keys. `topology` has the function's application; by default, it has no other function.
    `has_server` adds what `sixfold run --port` needs.
    """
    owner = function.target if isinstance(function, key_by.KeyByFunction) else function
    principal = template.replace("{function}", owner.name)
    topology = topology or Topology([owner])
    topics = list(topics)
    grants = []
    for part in key_by.expand([function]):
        uses_by_resource: dict[tuple[Resource, str, Pattern], list[Use]] = {}
        server_uses = list_server_uses(part) if has_server else []
        for use in (*list_uses(part, topology, key_topics=key_topics), *server_uses):
            for name, pattern in _to_acl_patterns(use, topics):
                uses_by_resource.setdefault((use.resource, name, pattern), []).append(use)
        grants += [
            Grant(
                function=part.name,
                principal=principal,
                resource=resource,
                name=name,
                pattern=pattern,
                operations=tuple(dict.fromkeys(operation for use in uses for operation in use.operations)),
                reason="; ".join(dict.fromkeys(use.reason for use in uses)),
            )
            for (resource, name, pattern), uses in uses_by_resource.items()
        ]
    return grants


def _to_acl_patterns(use: Use, topics: Sequence[str]) -> list[tuple[str, Pattern]]:
    """Returns the (name, pattern type) pairs of the Kafka ACLs for `use`.

    Kafka has only literal names, prefixes and `*`. Any other pattern is replaced by the `topics` that match it.
    """
    if not use.operations:
        return []
    if use.resource == "transactional-id":
        return [(use.name, "prefixed")]
    if use.role != "pattern" or use.name == "*":
        return [(use.name, "literal")]
    prefix = use.name.removesuffix("*")
    if not topic_patterns.has_wildcard(prefix):
        return [(prefix, "prefixed")]
    return [(name, "literal") for name in topic_patterns.select(sorted(topics), use.name)]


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
