"""Each error of Kafka is named, and only those that pass count as an unavailable bus."""

from __future__ import annotations

import pytest
from aiokafka import errors as kafka

from sixfold.bus.base import BusError, BusRejectedError, BusUnavailableError, FencedError, GroupConflictError
from sixfold.bus.kafka.client import client_lifecycle, error_codes

RENAMED = {-1, 6, 10, 13, 17, 39}
"""Codes for which aiokafka has a former name."""


def convert(error: BaseException) -> BusError:
    return client_lifecycle.to_bus_error("broker:9092", "testing", error)


def hide(error: BaseException) -> list[BaseException]:
    """The forms in which aiokafka reports an error that it does not expect."""
    wrapper = kafka.KafkaError("Unexpected error during batch delivery")
    wrapper.__cause__ = error
    texts = (repr(error), f"Unexpected exception in heartbeat task: {error!r}")
    return [wrapper, *map(kafka.KafkaError, texts)]


def test_a_denied_topic_names_the_acls_of_the_probes() -> None:
    assert "--run-port" in str(convert(error_codes.get_class(29)()))


def test_every_code_keeps_its_name_and_meaning_however_aiokafka_reports_it() -> None:
    assert sorted(error_codes.CODES) == [-1, *range(1, 134)]
    for code, meaning in error_codes.CODES.items():
        error = error_codes.get_class(code)()
        assert (error.errno, code in RENAMED or error.message == meaning.name) == (code, True)
        assert meaning.advice or meaning.bus_error is FencedError
        for form in (error, *hide(error)):
            bus_error = convert(form)
            assert (type(bus_error), meaning.name in str(bus_error)) == (meaning.bus_error, True), form
            assert "did not respond" not in str(bus_error)


@pytest.mark.parametrize(
    ("error", "expected", "text"),
    [
        (kafka.InconsistentGroupProtocolError(), GroupConflictError, "another name"),
        (error_codes.get_class(87)(), BusRejectedError, "INVALID_RECORD"),
        (kafka.TopicAuthorizationFailedError("orders"), BusRejectedError, "(orders)"),
        (kafka.ProducerFenced(), FencedError, "PRODUCER_FENCED"),
        (kafka.NotEnoughReplicasError(), BusUnavailableError, "min.insync.replicas"),
        (kafka.UnknownError(), BusError, "UNKNOWN_SERVER_ERROR"),
        (error_codes.get_class(150)(), BusError, "error code 150"),
        (kafka.KafkaError("unforeseen"), BusError, "unforeseen"),
        (hide(KeyError("unforeseen"))[0], BusError, "unforeseen"),
        *((form, BusUnavailableError, "did not respond") for form in hide(kafka.KafkaConnectionError("closed"))),
        (TimeoutError(), BusUnavailableError, "did not respond"),
    ],
)
def test_only_an_error_that_is_known_to_pass_counts_as_unavailable(
    error: BaseException, expected: type[BusError], text: str
) -> None:
    bus_error = convert(error)
    assert (type(bus_error), text in str(bus_error)) == (expected, True)
