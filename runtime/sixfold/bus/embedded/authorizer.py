"""Checks the requests of the clients that connect to the socket `TOKEN_SOCKET`.

Such a client sends a token. The link `acls/DIGEST` in the log's directory leads to the token's `AccessList`. So each
new owner of the log knows it, and a client that cannot write to that directory cannot change it.
"""

from __future__ import annotations

import functools
import hashlib
import secrets
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from sixfold.bus.acls import AccessList, Resource
from sixfold.bus.base import BusRejectedError, TopicSpec
from sixfold.bus.embedded import protocol, record_batch
from sixfold.files import private_files
from sixfold.machine import clock as clocks

if TYPE_CHECKING:
    from sixfold.bus.embedded.metadata import TopicCatalog  # with SQLite, which `issue_token` does not need

_DIRECTORY = "acls"
_CACHED_DECISIONS_MAX = 4096
_CHANGES = (protocol.Write, protocol.Join, protocol.CreateTopics, protocol.AlterTopic, protocol.DeleteRecords)
_FAILURE_TOPIC_SUFFIXES = (".dlq", ".retry")


def issue_token(directory: Path, access: AccessList, file: Path) -> str:
    """Stores `access` in `file`, and returns a token for the log in `directory`. It is valid while `file` exists."""
    private_files.make_directory(directory / _DIRECTORY)
    for link in (directory / _DIRECTORY).iterdir():
        if not link.exists():
            link.unlink(missing_ok=True)
    token = secrets.token_urlsafe(32)
    file.write_bytes(msgspec.json.encode(access))
    _get_link(directory, token).symlink_to(file.absolute())
    return token


def _get_link(directory: Path, token: str) -> Path:
    return directory / _DIRECTORY / hashlib.sha256(token.encode()).hexdigest()


class Authorizer:
    """Decides the requests of one connection. Only the broker thread uses it."""

    def __init__(self, directory: Path, token: str, catalog: TopicCatalog, clock: clocks.Clock) -> None:
        """Raises BusRejectedError for an invalid token, and OSError."""
        try:
            access = msgspec.json.decode(_get_link(directory, token).read_bytes(), type=AccessList)
        except FileNotFoundError, msgspec.DecodeError:
            raise BusRejectedError(
                "expected the token of a running version, found none or another; do not change SIXFOLD_BUS_TOKEN"
            ) from None
        self._is_read_only = access.is_read_only
        self._catalog = catalog
        self._clock = clock
        self.is_allowed = functools.lru_cache(_CACHED_DECISIONS_MAX)(access.is_allowed)

    def check(self, request: protocol.Request) -> None:
        """Raises BusRejectedError unless the client may make `request`. The broker itself rejects deleted partitions."""
        if self._is_read_only and isinstance(request, _CHANGES):
            raise BusRejectedError(
                "not authorized to change the bus during the checks of a release; do that in a handler"
            )
        if isinstance(request, protocol.Write):
            self._check_write(request)
        elif isinstance(request, protocol.Fetch):
            self._require_partitions("Read", [partition for partition, _ in request.positions])
        elif isinstance(request, protocol.GetState | protocol.ScanState):
            operation = "Describe" if request.table == protocol.OFFSET_METADATA_TABLE else "Read"
            self._require(operation, "group", request.group)
        elif isinstance(request, protocol.GetCommitted | protocol.ListMembers):
            self._require("Describe", "group", request.group)
        elif isinstance(request, protocol.Join):
            self._require("Read", "group", request.group)
            self._require_topics("Read", request.topics)
        elif isinstance(request, protocol.ListGroups):
            return  # as on Kafka, the response has only the groups that the client may describe
        elif not isinstance(request, protocol.Revoked | protocol.Leave):  # these affect only the client's consumers
            self._check_topic_request(request)

    def _check_topic_request(self, request: protocol.Request) -> None:
        if isinstance(request, protocol.ListTopics):
            self._require_topics("Describe", request.required)
        elif isinstance(request, protocol.GetOffsets):
            self._require_partitions("Describe", request.partitions)
        elif isinstance(request, protocol.OffsetAt):
            self._require_partitions("Describe", [request.partition])
        elif isinstance(request, protocol.DeleteRecords):
            self._require_partitions("Delete", [request.partition])
        elif isinstance(request, protocol.CreateTopics):
            self._require_topics("Create", [spec.name for spec in request.specs])
        elif isinstance(request, protocol.AlterTopic) and self._is_larger_failure_topic(request.spec):
            self._require("Write", "topic", request.spec.name)
        else:
            raise BusRejectedError(
                f"not authorized for the request {type(request).__name__}; use a command of `sixfold`"
            )

    def _check_write(self, write: protocol.Write) -> None:
        if write.group or write.state or write.offsets:
            self._require("Read", "group", write.group)
        for batch in write.batches:
            if spec := self._catalog.get_spec(batch.partition):
                self._require("Write", "topic", spec.name)
                record_batch.check_batch(batch, spec, clocks.now_ms(self._clock))

    def _is_larger_failure_topic(self, spec: TopicSpec) -> bool:
        """Whether `spec` only raises the size limit of a dead-letter or retry topic, as a worker does."""
        topic = self._catalog.topics.get(spec.name)
        if topic is None or not spec.name.endswith(_FAILURE_TOPIC_SUFFIXES):
            return False
        record_bytes_max = max(spec.record_bytes_max, topic.spec.record_bytes_max)
        return spec == msgspec.structs.replace(topic.spec, record_bytes_max=record_bytes_max)

    def _require_partitions(self, operation: str, partitions: list[int]) -> None:
        for partition in partitions:
            if spec := self._catalog.get_spec(partition):
                self._require(operation, "topic", spec.name)

    def _require_topics(self, operation: str, names: list[str]) -> None:
        for name in names:
            self._require(operation, "topic", name)

    def _require(self, operation: str, resource: Resource, name: str) -> None:
        if not self.is_allowed(operation, resource, name):
            raise BusRejectedError(
                f"not authorized for {operation} on the {resource} {name[:250]!r}: a released version can use only "
                "what its functions declare. Add it to on=, emits= or reads=, and release again"
            )
