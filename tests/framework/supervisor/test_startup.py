"""The values that one process passes to another in one environment variable."""

from __future__ import annotations

import pytest

from sixfold.supervisor import startup_values
from sixfold.supervisor.startup_values import Key


def test_an_added_value_keeps_the_others_and_leaves_the_original_unchanged() -> None:
    original = startup_values.add({"HOME": "/home/ada"}, {Key.MEMBER: "host.0", Key.NAME: "old"})
    environment = startup_values.add(original, {Key.NAME: "orders"})
    assert [startup_values.get(environment, key) for key in (Key.MEMBER, Key.NAME, Key.TERMINAL)] == [
        "host.0",
        "orders",
        None,
    ]
    assert startup_values.get(original, Key.NAME) == "old"


def test_a_child_inherits_no_value_that_was_read() -> None:
    environment = startup_values.add({"HOME": "/home/ada"}, {Key.LIFELINE_FD: 7, Key.CHANNEL_FD: 8})
    assert startup_values.pop(environment, Key.LIFELINE_FD) == "7"
    assert startup_values.pop(environment, Key.LIFELINE_FD) is None
    assert startup_values.pop_descriptor(environment, Key.CHANNEL_FD) == 8
    assert environment == {"HOME": "/home/ada"}
    with pytest.raises(KeyError, match="channel_fd"):
        startup_values.pop_descriptor(environment, Key.CHANNEL_FD)
