"""Access control lists of the embedded log, with the operations of Kafka's ACLs. Free of I/O."""

from __future__ import annotations

import fnmatch
from typing import Literal

import msgspec

Resource = Literal["topic", "group"]


class Acl(msgspec.Struct, frozen=True, omit_defaults=True):
    """The operations that a client may do on a topic or a consumer group. `Read` on a group includes its tables."""

    resource: Resource
    name: str
    """A name, or a pattern with the wildcards of `fnmatch`."""
    operations: tuple[str, ...]
    excluded_namespaces: tuple[str, ...] = ()
    """The pattern matches no name in these namespaces."""

    def is_for(self, resource: Resource, name: str) -> bool:
        return (
            resource == self.resource
            and fnmatch.fnmatchcase(name, self.name)
            and get_namespace(name) not in self.excluded_namespaces
        )


class AccessList(msgspec.Struct, frozen=True):
    """All that a client may do."""

    acls: tuple[Acl, ...] = ()
    is_read_only: bool = False
    """If true, the client changes nothing and joins no group, whatever `acls` allow."""

    def is_allowed(self, operation: str, resource: Resource, name: str) -> bool:
        return any(operation in acl.operations and acl.is_for(resource, name) for acl in self.acls)


def get_namespace(name: str) -> str:
    """Returns the part of a topic's or a group's name before its first dot."""
    return name.partition(".")[0]
