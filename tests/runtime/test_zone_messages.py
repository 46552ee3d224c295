"""What `doctor` and a gateway say about things that only another zone has."""

from __future__ import annotations

from pathlib import Path

import pytest
from botocore.exceptions import ClientError
from tests.functions.iam import principals
from tests.functions.kms.local_system import run_kms
from tests.support import buses

from sixfold import zones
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


@pytest.mark.slow
async def test_a_gateway_names_the_home_zone_for_services_that_it_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_kms(buses.BusLocation("embedded:", tmp_path)) as system, system.http(operator=True) as http:
        codecommit = await principals.operator(system, "codecommit")
        codedeploy = await principals.operator(system, "codedeploy")
        monkeypatch.setenv(zones.HOME_URL, "https://home")
        for operation in (codecommit.list_repositories, codedeploy.list_applications):
            with pytest.raises(ClientError, match="call the home zone at https://home"):
                await principals.call(operation)
        assert "call the home zone at https://home" in (await http.get("/git/web/info/refs")).text
