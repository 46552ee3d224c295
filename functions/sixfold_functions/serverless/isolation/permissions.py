"""Decides which ACLs a version gets on the bus, and whether the caller of its release may give them to it.

The code declares its ACLs in its sandbox, so they are only a request. A namespace in which a service has a topic or a
function belongs to the services, also for names that they use later.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from sixfold import encryption, errors, topics
from sixfold.bus import has_changelogs
from sixfold.bus.acls import AccessList, Acl, get_namespace
from sixfold.catalog import load_catalog
from sixfold.declaration import topic_patterns
from sixfold.declaration.functions import INTERNAL_TOPIC_SUFFIXES
from sixfold.gateway.aws.account import format_kafka_arn
from sixfold.gateway.aws.service import Call
from sixfold.network.credentials import Principal
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless.isolation.client_settings import has_own_kafka_user
from sixfold_functions.serverless.model import Alias, Declaration, Version

ACLS_BYTES_MAX = 200_000
"""As JSON. That is about 2,000 topics and groups."""
_READ_DATA = "kafka-cluster:ReadData"
_WRITE_DATA = "kafka-cluster:WriteData"
_OPERATIONS = ("Read", "Write", "Delete", "Describe")
"""Those that code can declare."""


class _Services(NamedTuple):
    """What Sixfold's services and the plug-ins use on the bus."""

    topics: frozenset[str]
    namespaces: tuple[str, ...]
    shared: dict[str, tuple[str, ...]]
    """The operations that each version may declare, by topic."""


@functools.cache
def _load_services() -> _Services:
    installed = load_catalog()
    names = frozenset(spec.name for spec in installed.topics)
    namespaces = {get_namespace(name) for name in (*names, *installed.functions, *installed.services)}
    shared = {
        topics.REPORTS.name: topics.WRITE,
        topics.REPLIES.name: topics.WRITE,
        topics.SCHEMAS.name: (*topics.READ, "Write"),
        topics.TICKS.name: (*topics.READ, "Write"),
    }
    if key_topics := encryption.get_key_topics():
        requests, replies = key_topics
        shared |= {requests: topics.WRITE, replies: topics.READ}
    return _Services(names, tuple(sorted(namespaces)), shared)


async def resolve_acls(process: Process, declared: Sequence[Acl], functions: Sequence[Declaration]) -> tuple[Acl, ...]:
    """Returns the ACLs of a version, in which each topic of the services has its own. Raises UsageError or BusError.

    They include what the system reads for `functions`, so that `authorize` decides that too.
    """
    requested = [*declared, *(acl for function in functions for acl in _list_host_acls(function))]
    _check_size(declared)
    services = await asyncio.to_thread(_load_services)
    names = services.topics | set(await process.require_bus().count_partitions())
    matchable = [
        name
        for name in sorted(names)
        if get_namespace(name) in services.namespaces and not name.endswith(INTERNAL_TOPIC_SUFFIXES)
    ]
    acls: dict[Acl, None] = {}
    for acl in requested:
        operations = tuple(operation for operation in _OPERATIONS if operation in acl.operations)
        if not topic_patterns.has_wildcard(acl.name):
            acls[Acl(acl.resource, acl.name, (*operations, "Create") if acl.resource == "topic" else operations)] = None
        elif acl.resource == "group":
            raise errors.UsageError(f"expected the name of a consumer group, found the pattern {acl.name[:250]!r}")
        else:
            excluded = () if get_namespace(acl.name) in services.namespaces else services.namespaces
            may_create = "Write" in operations and "Create" in acl.operations and bool(excluded)
            acls[Acl("topic", acl.name, (*operations, "Create") if may_create else operations, excluded)] = None
            acls |= {Acl("topic", name, operations): None for name in matchable if acl.is_for("topic", name)}
    _check_size(list(acls))
    return tuple(acls)


def _check_size(acls: Sequence[Acl]) -> None:
    if (size_bytes := len(msgspec.json.encode(acls))) > ACLS_BYTES_MAX:
        raise errors.UsageError(
            f"expected ACLs of at most {ACLS_BYTES_MAX} bytes, found {size_bytes}; split the application"
        )


def _list_host_acls(function: Declaration) -> Iterator[Acl]:
    yield Acl("group", function.name, ("Read", "Describe"))
    for name in function.topics:
        yield Acl("topic", name, topics.READ)
    if function.dead_letter_topic:
        yield Acl("topic", function.dead_letter_topic, topics.WRITE)


def build_check_access(candidate: Version, live: Version | None) -> AccessList:
    """Returns what the checks may read: the candidate's resources, the schemas, and the live version's offsets and tables."""
    acls = [*candidate.acls, Acl("topic", topics.SCHEMAS.name, topics.READ)]
    if live is not None:
        acls += [Acl(acl.resource, acl.name, ("Describe",), acl.excluded_namespaces) for acl in live.acls]
        acls += [Acl("group", function.name, ("Read",)) for function in live.declarations]
    return AccessList(tuple(acls), is_read_only=True)


def open_call(process: Process, caller: iam.Caller, request_id: str) -> iam.ApiCall:
    """Returns a call for decisions that come after the request of `caller` has returned."""
    session = caller.session
    call = Call(
        request_id=request_id,
        service="sixfold",
        operation="ReleaseModule",
        parameters={},
        principal=Principal(session.kind, session.name, session),
        source_ip=caller.source_ip,
        user_agent="",
        region=caller.region,
        is_tls=caller.is_tls,
    )
    return iam.ApiCall(process, call, iam.CallRecorder(process, "/serverless"))


async def authorize(call: iam.ApiCall, version: Version, previous: Alias | None = None) -> None:
    """Raises AwsError unless the caller may let `version` do all that it can do on the bus. Audits a denial.

    `previous` is the live alias. If its secrets lose their Kafka user, older versions may get the system's.
    """
    if call.session.kind == iam.ROOT:  # it may do everything, and the services take long to import
        return
    services = await asyncio.to_thread(_load_services)
    is_kafka = has_changelogs(call.process.bus_url)
    has_secret_user = previous is not None and has_own_kafka_user(previous.secrets.names)
    names = (*version.secrets.names, *(() if has_secret_user else version.configuration.variable_names))
    if is_kafka and not has_own_kafka_user(names):  # it gets the system's user
        for name in ("*", *sorted(services.topics)):
            for action in (_WRITE_DATA, _READ_DATA):
                await call.authorize(format_kafka_arn("topic", name), action=action)
    functions = {function.name for function in version.declarations}
    for acl in version.acls:
        for action in _list_actions(acl, functions, services):
            await call.authorize(format_kafka_arn(acl.resource, acl.name), action=action)


def _list_actions(acl: Acl, functions: set[str], services: _Services) -> Iterator[str]:
    """Yields the IAM actions that `acl` needs, in a version with these `functions`."""
    is_of_services = get_namespace(acl.name) in services.namespaces
    if acl.resource == "group":
        if "Read" in acl.operations and (is_of_services or acl.name not in functions):
            yield "kafka-cluster:AlterGroup"
        elif is_of_services:
            yield "kafka-cluster:DescribeGroup"
    elif is_of_services:
        shared = services.shared.get(acl.name)
        operations = set(acl.operations) - {*shared, "Create"} if shared else set(acl.operations)
        is_writing = not operations.isdisjoint({"Write", "Delete"})
        if is_writing:
            yield _WRITE_DATA
        if "Read" in operations or (operations and not is_writing):
            yield _READ_DATA
