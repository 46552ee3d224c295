"""Checks that a consumer group is not another program's, before a consumer joins it.

The brokers reject only some conflicts. They admit a classic member to a group of the new protocol (KIP-848), and they
ignore which topics the members read. Two functions of one name would share their tables and dead letters.

A group counts as this function's if they have an input topic in common, so that an upgrade can add or remove topics.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import Any, NamedTuple

from aiokafka import errors as kafka
from aiokafka.coordinator.protocol import ConsumerProtocolMemberMetadata
from aiokafka.protocol.admin import DescribeGroupsRequest
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import Boolean, CompactArray, CompactString, Int8, Int16, Int32, Schema

from sixfold.bus.assignment import select_inputs
from sixfold.bus.base import GroupConflictError
from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.bus.kafka.client import aiokafka_internals, error_codes

PROTOCOL = "sixfold-copartition"
"""Name of the assignment strategy of Sixfold's consumers."""
_INACTIVE_STATES = ("Empty", "Dead")
NAMES_SHOWN_MAX = 5


class _ConsumerGroupDescribeResponse(Response):  # type: ignore[misc]  # aiokafka has no types
    """The beginning of the response for one group. The rest is not read."""

    API_KEY = 69
    API_VERSION = 0
    SCHEMA = Schema(
        ("throttle_time_ms", Int32),
        ("groups_length", Int8),
        ("error_code", Int16),
        ("error_message", CompactString("utf-8")),
        ("group", CompactString("utf-8")),
        ("state", CompactString("utf-8")),
    )


class _ConsumerGroupDescribeRequest_v0(RequestStruct):  # type: ignore[misc]  # noqa: N801 - as aiokafka names them
    API_KEY = 69
    API_VERSION = 0
    RESPONSE_TYPE = _ConsumerGroupDescribeResponse
    SCHEMA = Schema(
        ("groups", CompactArray(CompactString("utf-8"))), ("include_authorized_operations", Boolean), tagged_fields=()
    )


class _ConsumerGroupDescribeRequest(Request[_ConsumerGroupDescribeRequest_v0]):  # type: ignore[misc]
    API_KEY = 69

    def __init__(self, group: str) -> None:
        self.group = group

    def build(self, request_struct_class: Any) -> Any:
        return request_struct_class([self.group], False)


class _Member(NamedTuple):
    """A member of a classic group."""

    member_id: str
    client_id: str
    host: str
    metadata: bytes
    """Empty during a rebalance."""
    assignment: bytes


async def check_members(admin: TopicAdmin, group: str, topics: Collection[str], member: str | None) -> bool:
    """Raises GroupConflictError if `group` has members of another program. Returns whether it has some of this one.

    `topics` and `member` are the subscription and the static name of this consumer. The brokers show no subscriptions
    during a rebalance.
    """
    members = await admin.call(f"describing the group {group!r}", lambda client: _fetch_members(client, group))
    own_topics = select_inputs(group, topics)
    is_shared = False
    for other in members:
        is_predecessor = member is not None and other.member_id.startswith(f"{member}-")
        other_topics = set() if is_predecessor else select_inputs(group, _parse_subscription(other.metadata))
        if own_topics and other_topics and own_topics.isdisjoint(other_topics):
            raise GroupConflictError(
                f"expected the members of the group {group!r} to read {_format_names(own_topics)}, found one at "
                f"{other.host.lstrip('/')} that reads {_format_names(other_topics)}. {error_codes.FOREIGN_GROUP}. If "
                "that is an older version of this function, stop it first"
            )
        is_shared = is_shared or bool(other_topics)
    return is_shared


async def check_group(admin: TopicAdmin, group: str, topics: Collection[str], member: str | None) -> None:
    """As `check_members`, but also raises GroupConflictError if the group has only offsets of other topics."""
    own_topics = select_inputs(group, topics)
    if await check_members(admin, group, topics, member) or not own_topics:
        return
    committed_topics = select_inputs(group, {partition.topic for partition in await admin.committed(group)})
    if committed_topics and own_topics.isdisjoint(committed_topics):
        raise GroupConflictError(
            f"expected the group {group!r} to be new or to have offsets of {_format_names(own_topics)}, found only "
            f"offsets of {_format_names(committed_topics)}, so it may belong to another program. "
            f"{error_codes.FOREIGN_GROUP}. If this function has read those topics before, delete their offsets, after "
            "running a version that reads the old and the new topics if it has tables: "
            f"`kafka-consumer-groups.sh --bootstrap-server {admin.connector.bootstrap} --delete-offsets "
            f"--group {group} {' '.join(f'--topic {topic}' for topic in sorted(committed_topics))}`"
        )


async def _fetch_members(client: Any, group: str) -> list[_Member]:
    """Returns the members of a classic consumer group. Raises GroupConflictError for members of another kind."""
    node = await client.find_coordinator(group)
    response = await aiokafka_internals.send_request(client, DescribeGroupsRequest([group]), node)
    code, _, state, protocol_type, protocol, members, *_ = response.groups[0]
    if code == aiokafka_internals.GROUP_ID_NOT_FOUND:  # as Kafka itself reports a new group from version 6 on
        state = "Dead"
        members = []
    elif code:
        raise error_codes.get_class(code)(group)
    if members and (protocol_type != "consumer" or protocol not in ("", PROTOCOL)):
        other = _Member(*members[0])
        raise _foreign_members_error(
            group,
            f"the client {other.client_id!r} at {other.host.lstrip('/')} with the protocol "
            f"{protocol_type}/{protocol} (INCONSISTENT_GROUP_PROTOCOL)",
        )
    if state == "Dead" and await _has_new_protocol_members(client, group, node):  # also the state of unknown groups
        raise _foreign_members_error(group, "consumers with group.protocol=consumer (KIP-848)")
    return [_Member(*fields) for fields in members]


async def _has_new_protocol_members(client: Any, group: str, node: int) -> bool:
    try:
        response = await aiokafka_internals.send_request(client, _ConsumerGroupDescribeRequest(group), node)
    except kafka.IncompatibleBrokerVersion:  # older than the protocol
        return False
    error = error_codes.get_class(response.error_code)
    if error.retriable:
        raise error(group)
    if error is kafka.TopicAuthorizationFailedError:  # its members read topics that this user may not see
        return True
    return error is kafka.NoError and response.state not in _INACTIVE_STATES


def _foreign_members_error(group: str, description: str) -> GroupConflictError:
    return GroupConflictError(
        f"another program uses the group {group!r}: expected members of Sixfold, found {description}. "
        f"{error_codes.FOREIGN_GROUP}, or stop that program"
    )


def _parse_subscription(metadata: bytes) -> list[str]:
    with contextlib.suppress(ValueError):
        return list(ConsumerProtocolMemberMetadata.decode(metadata).subscription or ())
    return []


def _format_names(names: Collection[str]) -> str:
    return ", ".join(sorted(names)[:NAMES_SHOWN_MAX]) + (", …" if len(names) > NAMES_SHOWN_MAX else "")
