"""A share of the seeds of the failover simulator, and single faults with their limits. `make simulate MODEL=failover` runs more."""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from tests.models import failover, runner
from tests.models.failover import files
from tests.models.failover.cluster import POLL_S, Cluster
from tests.models.failover.faults import FAULTS, LOG_FAULTS
from tests.support.waiting import eventually

from sixfold.testing import simulation
from sixfold_events.types.mysql import DatabaseServerReported
from sixfold_functions.mysql import election

REPLACES = "replaces its files"


@pytest.mark.parametrize("seed", [*range(8), 482432079])  # in the last, the only verified server gets no reports
def test_no_acknowledged_commit_is_lost_and_the_database_recovers(seed: int) -> None:
    runner.simulate("failover", seed)


def test_a_seed_gives_the_same_history_twice() -> None:
    assert runner.simulate("failover", 1) == runner.simulate("failover", 1)


def test_without_the_fence_a_commit_is_lost() -> None:
    def simulate_until_failure() -> None:
        for seed in range(100):
            runner.simulate("failover", seed, "no-fence")

    with pytest.raises(AssertionError, match="an acknowledged commit is lost"):
        simulate_until_failure()


def simulate(scenario: Callable[[Cluster], Coroutine[Any, Any, None]], names: str = "ab") -> None:
    """Runs `scenario` with a healthy database whose primary is `a`. Its history starts there."""

    async def run(cluster: Cluster) -> None:
        for name in names[1:]:
            cluster.machines[name].down.turn_on()
            cluster.machines[name].kill_process()
        await failover.wait_for_commit(cluster, 10.0)
        for name in names[1:]:
            cluster.machines[name].down.turn_off()
        await failover.wait_until_healthy(cluster)
        cluster.is_idle = True
        await asyncio.sleep(0.5)  # the replicas become verified
        cluster.is_idle = False
        cluster.ddl_share = 0.0
        cluster.history.clear()
        await scenario(cluster)

    simulation.run(failover.run(run, random.Random(0), names, 0.002))


@pytest.mark.parametrize(
    ("fault", "limit_s"),
    [
        ("clean stop", 0.3),
        ("kill of MariaDB", 0.3),
        ("kill of the process", 2.2),
        ("pause of the process", 2.2),
        ("partition", 2.2),
        ("full disk", 6.0),
        ("hanging disk", 25.0),
        ("pause of MariaDB", 2.2),
    ],
)
def test_one_replica_replaces_a_failed_primary_within_a_limit(fault: str, limit_s: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with FAULTS[fault](cluster.machines["a"]):
            await eventually(lambda: cluster.machines["b"].is_writable, "a new primary", limit_s, every_s=POLL_S)
        await failover.wait_until_healthy(cluster)
        assert cluster.count("is promoting") == 1

    simulate(scenario, "abc")


@pytest.mark.parametrize(
    ("fault", "names"),
    [
        *[("lost quorum", "a"), ("wrong clock", "a"), ("partition", "ab"), ("full disk", "ab")],
        *[("partition", "b"), ("late receiving", "b"), ("pause of the process", "b"), ("wrong clock", "b")],
        *[("pause of MariaDB", "ab"), ("pause of MariaDB", "b"), ("pause of the process", "ab")],
    ],
)
def test_a_fault_that_a_failover_does_not_fix_causes_none(fault: str, names: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await asyncio.gather(*(failover.inject(cluster.machines[name], fault, 6.0) for name in names))
        await failover.wait_until_healthy(cluster)
        assert not cluster.count("is promoting")

    simulate(scenario)


@pytest.mark.parametrize(("host_of_replica", "serves_reads"), [("127.0.0.1", True), ("10.0.0.2", False)])
def test_a_primary_without_the_bus_stops_if_another_machine_can_take_over(
    host_of_replica: str, serves_reads: bool
) -> None:
    async def scenario(cluster: Cluster) -> None:
        primary = cluster.machines["a"]
        cluster.machines["b"].member.update(host=host_of_replica)
        await asyncio.sleep(1.0)
        async with FAULTS["partition"](primary):
            await asyncio.sleep(2 * election.ISOLATION_S)
            assert primary.is_writable == serves_reads

    simulate(scenario)


@pytest.mark.parametrize("is_idle", [False, True])
def test_without_a_quorum_a_switchover_keeps_the_primary(is_idle: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        primary = cluster.machines["a"]
        cluster.is_idle = is_idle
        async with FAULTS["lost quorum"](primary):
            await failover.inject(cluster.machines["b"], "switch-over", 20.0)
            assert (primary.role, primary.is_writable) == (election.PRIMARY, True)

    simulate(scenario)


def test_a_replica_that_returns_reports_its_lag_from_the_start() -> None:
    """The endpoint, the election and a switch-over rely on it."""

    async def scenario(cluster: Cluster) -> None:
        replica = cluster.machines["b"]
        await failover.inject(replica, "kill of the process", 10.0)
        first = len(cluster.network.events)
        async with FAULTS["slow applier"](replica):
            await asyncio.sleep(3.0)
        reports = [event for event in cluster.network.events[first:] if isinstance(event, DatabaseServerReported)]
        lags_ms = [report.lag_ms for report in reports if report.role == election.REPLICA]
        assert min(lags_ms) > 5000

    simulate(scenario)


def test_a_claimant_that_must_wait_for_the_former_primary_keeps_running() -> None:
    async def scenario(cluster: Cluster) -> None:
        primary = cluster.machines["a"]
        replica = cluster.machines["b"]
        mariadb = replica.mariadb
        async with FAULTS["slow comparison"](primary), FAULTS["slow applier"](replica):
            cluster.write(files.DDL)
            await asyncio.sleep(0.1)
            await failover.inject(primary, "kill of MariaDB", 0.0)
            await failover.wait_for_commit(cluster, 10.0)
        assert cluster.count("b is promoting") == 1
        assert (primary.role, replica.mariadb) == (election.PRIMARY, mariadb)

    simulate(scenario)


def test_a_switchover_reaches_its_target_and_the_primary_serves_while_that_lags() -> None:
    async def scenario(cluster: Cluster) -> None:
        target = cluster.machines["c"]
        first = len(cluster.commits)
        async with FAULTS["slow applier"](target):
            await asyncio.sleep(5.0)
            await failover.inject(target, "switch-over", 5.0)
            assert cluster.machines["a"].is_writable
        await eventually(lambda: target.is_writable, "the target as the primary", 3.0, every_s=POLL_S)
        await failover.wait_until_healthy(cluster)
        times_s = [commit.started_s for commit in cluster.commits[first:]]
        assert max(later - earlier for earlier, later in itertools.pairwise(times_s)) < 2.0
        assert (cluster.count("is promoting"), cluster.count(REPLACES)) == (1, 0)

    simulate(scenario, "abc")


@pytest.mark.parametrize(
    ("faults", "replacements"),
    [
        (["clean stop", "crash of the machine"], 0),
        (["kill of MariaDB"], 0),
        (["crash of the machine"], 1),
        (["corrupt files"], 1),
    ],
)
@pytest.mark.parametrize("name", "ab")
def test_files_are_replaced_only_if_they_are_damaged(name: str, faults: list[str], replacements: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.is_idle = True
        await asyncio.sleep(0.1)
        for fault in faults:
            await failover.inject(cluster.machines[name], fault, 0.0)
        cluster.is_idle = False
        await failover.wait_until_healthy(cluster)
        assert cluster.count(REPLACES) == replacements

    simulate(scenario)


@pytest.mark.parametrize(("statements", "limit_s"), [(1, 3.0), (9, 35.0)])
def test_a_former_primary_with_ddl_that_is_not_durable_is_replaced_in_an_idle_database(
    statements: int, limit_s: float
) -> None:
    async def scenario(cluster: Cluster) -> None:
        former = cluster.machines["a"]
        cluster.is_idle = True
        async with FAULTS["partition"](former):
            for _ in range(statements):
                cluster.write(files.DDL)
            await eventually(lambda: cluster.machines["b"].is_writable, "a new primary", 3.0, every_s=POLL_S)
        await eventually(lambda: former.role == election.REPLICA, "a replica", limit_s, every_s=POLL_S)
        assert cluster.count(REPLACES) == 1

    simulate(scenario)


@pytest.mark.parametrize("fault", ["pause of MariaDB", "late receiving", "hanging disk"])
@pytest.mark.parametrize("delay_s", [0.0, 0.02, 0.03])
def test_a_claimant_that_hangs_does_not_keep_the_others_waiting(fault: str, delay_s: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with FAULTS["kill of the process"](cluster.machines["a"]):
            await cluster.changed.wait_until(lambda: cluster.find(election.PROMOTING))
            await asyncio.sleep(delay_s)
            async with FAULTS[fault](cluster.machines["b"]):
                await failover.wait_for_commit(cluster, 30.0)

    simulate(scenario, "abc")


def test_two_claimants_that_cannot_see_each_other_end_their_duel() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.network.latency_s = 0.3  # a takeover is slower than the detection of a failure
        async with FAULTS["kill of the process"](cluster.machines["a"]):
            async with FAULTS["lost quorum"](cluster.machines["a"]):
                await cluster.changed.wait_until(lambda: cluster.count("b is promoting"))
                await asyncio.sleep(3.0)
                async with FAULTS["late sending"](cluster.machines["b"]):
                    await cluster.changed.wait_until(lambda: len(cluster.find(election.PROMOTING)) == 2)
                    await asyncio.sleep(3.0)
            await failover.wait_for_commit(cluster, 30.0)
            assert cluster.count("is promoting") <= 3
        cluster.network.latency_s = 0.002

    simulate(scenario, "abc")


def test_a_server_that_hangs_after_it_has_applied_the_log_is_replaced() -> None:
    async def scenario(cluster: Cluster) -> None:
        claimant = cluster.machines["b"]
        async with FAULTS["kill of the process"](cluster.machines["a"]):
            await cluster.network.announced.wait_until(lambda: claimant.files and claimant.files.was_primary)
            async with FAULTS["pause of MariaDB"](claimant):
                await failover.wait_for_commit(cluster, 30.0)

    simulate(scenario, "abc")


@pytest.mark.parametrize("failure", [None, "crash of the machine"])
@pytest.mark.parametrize("fault", LOG_FAULTS)
def test_replicas_get_the_primarys_data_if_the_log_does_not_reproduce_it(fault: str, failure: str | None) -> None:
    async def scenario(cluster: Cluster) -> None:
        primary = cluster.machines["a"]
        async with FAULTS["slow comparison"](primary):
            await failover.inject(primary, fault, 0.02)
            if failure:
                await failover.inject(primary, failure, 3.0)
        await eventually(lambda: cluster.count(f"b {REPLACES}"), "new files", 60.0, every_s=POLL_S)

    simulate(scenario)


def test_a_replica_that_is_not_verified_is_promoted_if_the_primary_stays_away() -> None:
    async def scenario(cluster: Cluster) -> None:
        primary = cluster.machines["a"]
        async with FAULTS["slow comparison"](primary):
            await failover.inject(primary, "differing DDL", 0.1)
            await failover.inject(primary, "kill of the process", 35.0)
        assert cluster.machines["b"].is_writable

    simulate(scenario)


def test_servers_that_are_not_verified_do_not_keep_each_other_waiting() -> None:
    async def scenario(cluster: Cluster) -> None:
        primary = cluster.machines["a"]
        async with FAULTS["slow comparison"](primary):
            await failover.inject(primary, "differing DDL", 0.1)
            cluster.faults.append((cluster.now_s, math.inf))
            async with FAULTS["kill of the process"](primary):
                for name in "bc":
                    await failover.inject(cluster.machines[name], "kill of MariaDB", 1.0)
                await failover.wait_for_commit(cluster, 35.0)

    simulate(scenario, "abc")


def test_a_restarted_process_still_recovers_the_files_that_it_had_as_the_primary() -> None:
    async def scenario(cluster: Cluster) -> None:
        primary = cluster.machines["a"]
        async with FAULTS["slow comparison"](primary):
            await failover.inject(primary, "differing DDL", 0.1)
            await failover.inject(primary, "crash of the machine", 0.0)
        await eventually(lambda: cluster.count(REPLACES), "new files", 3.0, every_s=POLL_S)
        await failover.inject(primary, "kill of the process", 0.0)

    simulate(scenario)


def test_a_primary_that_stops_without_a_quorum_keeps_no_waiting_commit() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with FAULTS["lost quorum"](cluster.machines["a"]):
            cluster.write()
            await failover.inject(cluster.machines["a"], "clean stop", 0.0)

    simulate(scenario)


def test_no_replica_waits_for_a_former_primary_whose_disk_hangs_during_its_start() -> None:
    async def scenario(cluster: Cluster) -> None:
        primary = cluster.machines["a"]
        async with FAULTS["slow comparison"](primary):
            await failover.inject(primary, "differing DDL", 0.1)
            await failover.inject(primary, "kill of MariaDB", 0.0)
            await cluster.changed.wait_until(lambda: primary.role == election.STARTING)
            await asyncio.sleep(0.05)
            await failover.inject(primary, "hanging disk", 35.0)
        assert cluster.machines["b"].is_writable

    simulate(scenario)


def test_a_server_that_has_worked_since_its_last_crash_starts_again_immediately() -> None:
    async def scenario(cluster: Cluster) -> None:
        for _ in range(8):
            await failover.inject(cluster.machines["a"], "kill of MariaDB", 0.0)
            await failover.wait_for_commit(cluster, 3.0)

    simulate(scenario, "a")
