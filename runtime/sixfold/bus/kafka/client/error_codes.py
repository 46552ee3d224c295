"""Kafka's error codes: the name of each, the error of the bus that it becomes, and what to do.

aiokafka knows only about half of them, and reports the others as `UnknownError`. This module has classes for those.

Source: https://kafka.apache.org/protocol.html#protocol_error_codes, and the enum `Errors` of Kafka 4.3.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from aiokafka import errors as kafka

from sixfold.bus.base import (
    BusError,
    BusRejectedError,
    BusUnavailableError,
    FencedError,
    GroupConflictError,
    RecordTooLargeError,
    UnknownTopicError,
    UnsupportedBrokerError,
)


class ErrorCode(NamedTuple):
    """What one of Kafka's error codes means for a client."""

    name: str
    bus_error: type[BusError]
    advice: str
    is_retriable: bool = False
    """Whether Kafka's own client sends the same request again."""


def _retry(name: str, advice: str = "If this lasts, check the brokers") -> ErrorCode:
    return ErrorCode(name, BusUnavailableError, advice, is_retriable=True)


def _recover(name: str, advice: str) -> ErrorCode:
    """The same request would fail again, but the operation may succeed with a new producer id or new metadata."""
    return ErrorCode(name, BusUnavailableError, advice)


def _reject(name: str, advice: str = "Retries do not help; the broker's log may have details") -> ErrorCode:
    return ErrorCode(name, BusRejectedError, advice)


def _fence(name: str) -> ErrorCode:
    return ErrorCode(name, FencedError, "")


def _unexpected(name: str) -> ErrorCode:
    """A response to requests that Sixfold does not send, such as those between brokers."""
    return ErrorCode(name, BusError, _UNEXPECTED)


_UNEXPECTED = "Sixfold does not expect this error; see the broker's log, and report it"
_ACLS = "Add the ACLs that `sixfold generate acls` prints; `sixfold run --port` needs those with --run-port"
_LOGIN = "Check the variables SIXFOLD_KAFKA_… against the broker's listener"
_REPLICAS = "Fewer replicas are in sync than min.insync.replicas; start the missing brokers"
_SIZE = "The broker rejected a record as too large; make it smaller, or raise its topic's max.message.bytes"
_NEW_PRODUCER = "The broker has forgotten this producer, or lacks its last records; a retry uses a new producer"
SUPPORTED_BROKERS = "Use Apache Kafka 2.8 or later; if the brokers are newer than this Sixfold, upgrade Sixfold"
FOREIGN_GROUP = "Give the function another name, with `@function(name=…)`"
_FOREIGN_GROUP = f"Another program uses a group of this name. {FOREIGN_GROUP}"
_DUPLICATE_MEMBER = (
    "Another process has joined the group under the same member name, and has replaced this one. Give each machine its "
    "own --member-prefix, and do not copy the directory `run` between data directories"
)

CODES: dict[int, ErrorCode] = {
    -1: ErrorCode("UNKNOWN_SERVER_ERROR", BusError, "The broker failed unexpectedly; see its log"),
    1: _recover("OFFSET_OUT_OF_RANGE", "The partition has no record at this offset"),
    2: ErrorCode("CORRUPT_MESSAGE", BusError, "A record is damaged; check the disks of the broker and the network"),
    3: ErrorCode(
        "UNKNOWN_TOPIC_OR_PARTITION",
        UnknownTopicError,
        "A topic or partition does not exist; create it",
        is_retriable=True,
    ),
    4: _reject("INVALID_FETCH_SIZE"),
    5: _retry("LEADER_NOT_AVAILABLE"),
    6: _retry("NOT_LEADER_OR_FOLLOWER"),
    7: _retry("REQUEST_TIMED_OUT"),
    8: _recover("BROKER_NOT_AVAILABLE", "If this lasts, check the brokers"),
    9: _retry("REPLICA_NOT_AVAILABLE"),
    10: ErrorCode("MESSAGE_TOO_LARGE", RecordTooLargeError, _SIZE),
    11: _recover("STALE_CONTROLLER_EPOCH", "If this lasts, check the brokers"),
    12: _reject("OFFSET_METADATA_TOO_LARGE", "Sixfold needs offset.metadata.max.bytes of 4096 or more on the brokers"),
    13: _retry("NETWORK_EXCEPTION"),
    14: _retry("COORDINATOR_LOAD_IN_PROGRESS"),
    15: _retry("COORDINATOR_NOT_AVAILABLE"),
    16: _retry("NOT_COORDINATOR"),
    17: ErrorCode(
        "INVALID_TOPIC_EXCEPTION", UnknownTopicError, "A topic does not exist, or its name is invalid; check the name"
    ),
    18: ErrorCode("RECORD_LIST_TOO_LARGE", RecordTooLargeError, _SIZE),
    19: _retry("NOT_ENOUGH_REPLICAS", _REPLICAS),
    20: _retry("NOT_ENOUGH_REPLICAS_AFTER_APPEND", _REPLICAS),
    21: _reject("INVALID_REQUIRED_ACKS"),
    22: _fence("ILLEGAL_GENERATION"),
    23: ErrorCode("INCONSISTENT_GROUP_PROTOCOL", GroupConflictError, _FOREIGN_GROUP),
    24: _reject("INVALID_GROUP_ID"),
    25: _fence("UNKNOWN_MEMBER_ID"),
    26: _reject(
        "INVALID_SESSION_TIMEOUT",
        "Set SIXFOLD_KAFKA_SESSION_TIMEOUT_S to a number of seconds between the brokers' group.min.session.timeout.ms "
        "and group.max.session.timeout.ms",
    ),
    27: _fence("REBALANCE_IN_PROGRESS"),
    28: _reject("INVALID_COMMIT_OFFSET_SIZE"),
    29: _reject("TOPIC_AUTHORIZATION_FAILED", _ACLS),
    30: _reject("GROUP_AUTHORIZATION_FAILED", _ACLS),
    31: _reject("CLUSTER_AUTHORIZATION_FAILED", _ACLS),
    32: _reject("INVALID_TIMESTAMP", "A record's timestamp is too far from the broker's time; check the clocks"),
    33: _reject("UNSUPPORTED_SASL_MECHANISM", _LOGIN),
    34: _reject("ILLEGAL_SASL_STATE", _LOGIN),
    35: ErrorCode("UNSUPPORTED_VERSION", UnsupportedBrokerError, SUPPORTED_BROKERS),
    36: _reject("TOPIC_ALREADY_EXISTS"),
    37: _reject("INVALID_PARTITIONS", "Check the settings of the topic"),
    38: _reject("INVALID_REPLICATION_FACTOR", "Choose no more replicas than there are running brokers"),
    39: _reject("INVALID_REPLICA_ASSIGNMENT", "Check the settings of the topic"),
    40: _reject("INVALID_CONFIG", "Check the settings of the topic"),
    41: _retry("NOT_CONTROLLER"),
    42: _reject("INVALID_REQUEST"),
    43: _reject("UNSUPPORTED_FOR_MESSAGE_FORMAT"),
    44: _reject("POLICY_VIOLATION", "A policy of the cluster forbids it; ask its administrator"),
    45: _recover("OUT_OF_ORDER_SEQUENCE_NUMBER", _NEW_PRODUCER),
    46: _recover("DUPLICATE_SEQUENCE_NUMBER", _NEW_PRODUCER),
    47: _fence("INVALID_PRODUCER_EPOCH"),
    48: _fence("INVALID_TXN_STATE"),
    49: _recover("INVALID_PRODUCER_ID_MAPPING", _NEW_PRODUCER),
    50: _reject("INVALID_TRANSACTION_TIMEOUT", "Raise transaction.max.timeout.ms on the brokers"),
    51: _retry("CONCURRENT_TRANSACTIONS"),
    52: _fence("TRANSACTION_COORDINATOR_FENCED"),
    53: _reject("TRANSACTIONAL_ID_AUTHORIZATION_FAILED", _ACLS),
    54: _reject("SECURITY_DISABLED"),
    55: _recover("OPERATION_NOT_ATTEMPTED", "If this lasts, check the brokers"),
    56: _retry("KAFKA_STORAGE_ERROR", "A disk of the broker has failed or is full"),
    57: _unexpected("LOG_DIR_NOT_FOUND"),
    58: _reject("SASL_AUTHENTICATION_FAILED", _LOGIN),
    59: _recover("UNKNOWN_PRODUCER_ID", _NEW_PRODUCER),
    60: _recover("REASSIGNMENT_IN_PROGRESS", "If this lasts, check the brokers"),
    61: _unexpected("DELEGATION_TOKEN_AUTH_DISABLED"),
    62: _unexpected("DELEGATION_TOKEN_NOT_FOUND"),
    63: _unexpected("DELEGATION_TOKEN_OWNER_MISMATCH"),
    64: _unexpected("DELEGATION_TOKEN_REQUEST_NOT_ALLOWED"),
    65: _unexpected("DELEGATION_TOKEN_AUTHORIZATION_FAILED"),
    66: _reject("DELEGATION_TOKEN_EXPIRED", _LOGIN),
    67: _reject("INVALID_PRINCIPAL_TYPE"),
    68: _reject("NON_EMPTY_GROUP", "The group has members; stop them first"),
    69: _reject("GROUP_ID_NOT_FOUND", "The group does not exist, or is of another kind"),
    70: _retry("FETCH_SESSION_ID_NOT_FOUND"),
    71: _retry("INVALID_FETCH_SESSION_EPOCH"),
    72: _retry("LISTENER_NOT_FOUND", "A broker lacks the listener that this client uses; check its setting listeners"),
    73: _reject("TOPIC_DELETION_DISABLED", "The brokers have delete.topic.enable=false"),
    74: _retry("FENCED_LEADER_EPOCH"),
    75: _retry("UNKNOWN_LEADER_EPOCH"),
    76: _reject("UNSUPPORTED_COMPRESSION_TYPE", "Set SIXFOLD_KAFKA_COMPRESSION to another value"),
    77: _unexpected("STALE_BROKER_EPOCH"),
    78: _retry("OFFSET_NOT_AVAILABLE"),
    79: _recover("MEMBER_ID_REQUIRED", "The consumer joins again"),
    80: _retry("PREFERRED_LEADER_NOT_AVAILABLE"),
    81: _reject("GROUP_MAX_SIZE_REACHED", "Run fewer workers, or raise group.max.size on the brokers"),
    82: ErrorCode("FENCED_INSTANCE_ID", GroupConflictError, _DUPLICATE_MEMBER),
    83: _retry("ELIGIBLE_LEADERS_NOT_AVAILABLE"),
    84: _retry("ELECTION_NOT_NEEDED"),
    85: _unexpected("NO_REASSIGNMENT_IN_PROGRESS"),
    86: _reject("GROUP_SUBSCRIBED_TO_TOPIC", "The group has members; stop them first"),
    87: _reject("INVALID_RECORD", "The topic does not accept this record; a compacted topic, for example, needs a key"),
    88: _retry("UNSTABLE_OFFSET_COMMIT"),
    89: _retry("THROTTLING_QUOTA_EXCEEDED", "A quota of this user is used up; wait, or ask for a higher one"),
    90: _fence("PRODUCER_FENCED"),
    91: _unexpected("RESOURCE_NOT_FOUND"),
    92: _unexpected("DUPLICATE_RESOURCE"),
    93: _unexpected("UNACCEPTABLE_CREDENTIAL"),
    94: _unexpected("INCONSISTENT_VOTER_SET"),
    95: _unexpected("INVALID_UPDATE_VERSION"),
    96: _unexpected("FEATURE_UPDATE_FAILED"),
    97: _unexpected("PRINCIPAL_DESERIALIZATION_FAILURE"),
    98: _unexpected("SNAPSHOT_NOT_FOUND"),
    99: _unexpected("POSITION_OUT_OF_RANGE"),
    100: ErrorCode(
        "UNKNOWN_TOPIC_ID", UnknownTopicError, "A topic or partition does not exist; create it", is_retriable=True
    ),
    101: _unexpected("DUPLICATE_BROKER_REGISTRATION"),
    102: _unexpected("BROKER_ID_NOT_REGISTERED"),
    103: _retry("INCONSISTENT_TOPIC_ID"),
    104: _unexpected("INCONSISTENT_CLUSTER_ID"),
    105: _unexpected("TRANSACTIONAL_ID_NOT_FOUND"),
    106: _retry("FETCH_SESSION_TOPIC_ID_ERROR"),
    107: _unexpected("INELIGIBLE_REPLICA"),
    108: _recover("NEW_LEADER_ELECTED", "If this lasts, check the brokers"),
    109: _unexpected("OFFSET_MOVED_TO_TIERED_STORAGE"),
    110: _unexpected("FENCED_MEMBER_EPOCH"),
    111: ErrorCode("UNRELEASED_INSTANCE_ID", GroupConflictError, _DUPLICATE_MEMBER),
    112: _unexpected("UNSUPPORTED_ASSIGNOR"),
    113: _unexpected("STALE_MEMBER_EPOCH"),
    114: _reject("MISMATCHED_ENDPOINT_TYPE", "The address is that of a controller; use a broker's"),
    115: _reject("UNSUPPORTED_ENDPOINT_TYPE", "The address is that of a controller; use a broker's"),
    116: _unexpected("UNKNOWN_CONTROLLER_ID"),
    117: _unexpected("UNKNOWN_SUBSCRIPTION_ID"),
    118: _unexpected("TELEMETRY_TOO_LARGE"),
    119: _unexpected("INVALID_REGISTRATION"),
    120: _recover("TRANSACTION_ABORTABLE", "A retry uses a new transaction"),
    121: _unexpected("INVALID_RECORD_STATE"),
    122: _retry("SHARE_SESSION_NOT_FOUND"),
    123: _retry("INVALID_SHARE_SESSION_EPOCH"),
    124: _unexpected("FENCED_STATE_EPOCH"),
    125: _unexpected("INVALID_VOTER_KEY"),
    126: _unexpected("DUPLICATE_VOTER"),
    127: _unexpected("VOTER_NOT_FOUND"),
    128: _unexpected("INVALID_REGULAR_EXPRESSION"),
    129: _recover("REBOOTSTRAP_REQUIRED", "The brokers have changed; a retry uses the bootstrap servers"),
    130: _unexpected("STREAMS_INVALID_TOPOLOGY"),
    131: _unexpected("STREAMS_INVALID_TOPOLOGY_EPOCH"),
    132: _unexpected("STREAMS_TOPOLOGY_FENCED"),
    133: _retry("SHARE_SESSION_LIMIT_REACHED"),
}
"""By code."""
_PRODUCER_FENCED = 90
CODE_MAX = 199
"""Up to this code, the error of a newer broker is reported with its number."""


def look_up(code: int) -> ErrorCode:
    """Returns the meaning of an error code, also of one that is newer than this table."""
    return CODES.get(code) or _unexpected(f"error code {code}")


def unwrap(error: BaseException) -> BaseException:
    """Returns the error that aiokafka has hidden in a plain KafkaError, as its cause or in its text; else `error`."""
    while type(error) is kafka.KafkaError and error.__cause__ is not None:
        error = error.__cause__
    if type(error) is kafka.KafkaError:
        for class_name in re.findall(r"(\w+)\(", str(error)):
            if class_name in _CLASSES:
                return _CLASSES[class_name]()
    return error


def find_meaning(error: BaseException) -> ErrorCode | None:
    """Returns the meaning of the broker's error code in an error of aiokafka; None if it has none."""
    if isinstance(error, kafka.ProducerFenced):
        return CODES[_PRODUCER_FENCED]
    if isinstance(error, kafka.CommitFailedError) and error.__cause__ is not None:
        return find_meaning(error.__cause__)
    return look_up(error.errno) if isinstance(error, kafka.BrokerResponseError) else None


def get_class(code: int) -> Any:
    """Returns the exception class of an error code. Unlike aiokafka's `for_code`, it knows the newer codes."""
    return NEWER_CLASSES.get(code) or kafka.kafka_errors.get(code, kafka.UnknownError)


def create_error(code: int, topic: str = "") -> Exception:
    """Returns the exception for an error code. It names `topic` if that needs an ACL."""
    names = (topic,) if code == kafka.TopicAuthorizationFailedError.errno else ()
    error: Exception = get_class(code)(*names)
    return error


def is_retriable(error: BaseException) -> bool:
    """Whether the same request may succeed after `error`, which is that of a broker or of a connection."""
    meaning = find_meaning(error)
    return bool(getattr(error, "retriable", False)) if meaning is None else meaning.is_retriable


def _create_class(code: int) -> type[BaseException]:
    meaning = look_up(code)
    attributes = {"errno": code, "message": meaning.name, "retriable": meaning.is_retriable}
    class_name = re.sub("[_ ]", "", meaning.name.title()) + "Error"
    return type(class_name, (kafka.BrokerResponseError,), attributes)


NEWER_CLASSES = {code: _create_class(code) for code in range(1, CODE_MAX + 1) if code not in kafka.kafka_errors}
"""The exception classes that aiokafka lacks, by code."""
_CLASSES: dict[str, type[BaseException]] = {
    cls.__name__: cls
    for cls in (*kafka.KafkaError.__subclasses__(), *kafka.kafka_errors.values(), *NEWER_CLASSES.values())
}
