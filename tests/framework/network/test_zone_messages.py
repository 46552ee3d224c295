"""What `doctor` says about things that only another zone has."""

from __future__ import annotations

import pytest

from sixfold.bus.base import PartitionDescription, TopicDescription
from sixfold.topics import checks
from sixfold_functions.volume import topics


@pytest.mark.parametrize(("lost_brokers", "is_fault"), [({0}, False), ({0, 1, 2}, True)])
def test_the_loss_of_one_broker_is_no_fault_of_the_redo_topic(lost_brokers: set[int], *, is_fault: bool) -> None:
    redo, *_ = topics.build_specs()
    partitions = tuple(
        PartitionDescription(None if broker in lost_brokers else broker, (broker,), (broker,))
        for broker in (0, 0, 1, 1, 2, 2)
    )
    [problem] = checks.find_replica_problems({redo.name: TopicDescription(redo, partitions, {}, 2)}, {redo.name: redo})
    assert problem.is_warning != is_fault
    assert ("rejects writes" in problem.description) == is_fault
