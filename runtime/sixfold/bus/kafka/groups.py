"""Administers a consumer group from outside: lists and removes its members, and saves and restores its offsets."""

from __future__ import annotations

from typing import Any

import msgspec
from aiokafka import errors as kafka
from aiokafka.protocol.admin import DescribeGroupsRequest
from aiokafka.protocol.group import LeaveGroupRequest

from sixfold.bus.base import TopicPartition
from sixfold.bus.kafka import offset_reset
from sixfold.bus.kafka.admin import CommittedOffset, TopicAdmin
from sixfold.bus.kafka.client import aiokafka_internals, error_codes
from sixfold.bus.kafka.context import ClientContext


class _SavedTopic(msgspec.Struct, frozen=True, array_like=True):
    topic_id: bytes
    commits: list[tuple[int, int, str]]
    """Partition, offset and metadata."""


async def list_members(admin: TopicAdmin, group: str) -> list[str]:
    """Implements `Bus.list_members`."""

    members = await admin.call(f"describing the group {group!r}", lambda client: _fetch_members(client, group))
    return sorted(f"{member['member_id']} at {member['client_host'].lstrip('/')}" for member in members)


async def remove_members(admin: TopicAdmin, group: str, prefix: str) -> None:
    """Implements `Bus.remove_members`. The id of a static member starts with its name."""

    async def remove(client: Any) -> None:
        for member in await _fetch_members(client, group):
            if member["member_id"].startswith(prefix):
                request = LeaveGroupRequest(group, member["member_id"])
                response = await aiokafka_internals.send_request(client, request, await client.find_coordinator(group))
                if response.error_code not in (0, kafka.UnknownMemberIdError.errno):
                    raise error_codes.get_class(response.error_code)(group)

    await admin.call(f"removing members of the group {group!r}", remove)


async def _fetch_members(client: Any, group: str) -> list[dict[str, Any]]:
    coordinator = await client.find_coordinator(group)
    response = await aiokafka_internals.send_request(client, DescribeGroupsRequest([group]), coordinator)
    [description] = response.to_object()["groups"]
    if description["error_code"] == aiokafka_internals.GROUP_ID_NOT_FOUND:
        return []
    if description["error_code"]:
        raise error_codes.get_class(description["error_code"])(group)
    return list(description["members"])


async def save_offsets(admin: TopicAdmin, group: str) -> bytes:
    """Implements `Bus.save_offsets`."""
    committed = await admin.committed(group)
    versions = await admin.fetch_versions({partition.topic for partition in committed}) if committed else {}
    saved = {name: _SavedTopic(version.topic_id, []) for name, version in sorted(versions.items())}
    for partition, entry in sorted(committed.items()):
        if partition.topic in saved:
            saved[partition.topic].commits.append((partition.partition, entry.offset, entry.metadata))
    return msgspec.msgpack.encode(saved)


async def restore_offsets(context: ClientContext, group: str, saved: bytes) -> None:
    """Implements `Bus.restore_offsets`."""
    topics = msgspec.msgpack.decode(saved, type=dict[str, _SavedTopic]) if saved else {}
    if not topics:
        return
    committed = await context.admin.committed(group)
    versions = await context.admin.fetch_versions(topics)
    expired = {
        TopicPartition(name, number): CommittedOffset(offset, metadata)
        for name, topic in topics.items()
        if name in versions and versions[name].may_have_id(topic.topic_id)
        for number, offset, metadata in topic.commits
        if TopicPartition(name, number) not in committed
    }
    if expired:
        await offset_reset.commit_without_member(context, group, expired)
