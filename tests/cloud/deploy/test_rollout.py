"""The decisions of plans and rollouts: order, health, traffic, failure, rollback, waiting and time, without any I/O."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.cloud.deploy.rollout_driver import AWS, BALANCED, FOUR, GREEN, LIMITS, World, blue_green, released_world
from tests.support.examples import examples

from sixfold_events.types import deploy as events
from sixfold_events.types.deploy import DeploymentChanged, TrafficChangeRequested
from sixfold_functions.deploy import model, plan
from sixfold_functions.deploy.model import AgentCommand

# In place.


@pytest.mark.parametrize(
    ("group", "order"), [({}, model.INSTALL), (BALANCED, (*model.BLOCK, *model.INSTALL, *model.ALLOW))]
)
def test_one_instance_after_the_other_runs_the_lifecycle_events(group: dict[str, Any], order: tuple[str, ...]) -> None:
    world = World("i-1", "i-2", **group)
    assert world.deploy("d").targets == {"Succeeded": 2}
    assert world.completed == [(instance, name) for instance in ("i-1", "i-2") for name in order]
    assert world.timer_ms == 0


@pytest.mark.parametrize(
    ("config", "instances", "concurrency"),
    [
        *(("OneAtATime", 200, 1), ("HalfAtATime", 9, 4), ("HalfAtATime", 1, 1), ("AllAtOnce", 5, 5)),
        *(("4", 6, 2), ("75%", 10, 2), ("95%", 10, 0), ("3", 3, 0)),
    ],
)
def test_a_configuration_keeps_instances_in_service(config: str, instances: int, concurrency: int) -> None:
    world = World(*(f"i-{index}" for index in range(instances)))
    world.request("d", config)
    assert len(world.work) == concurrency
    assert world.state("d").error_code == ("" if concurrency else "HEALTH_CONSTRAINTS")


@pytest.mark.parametrize(
    ("group", "config", "failing", "status", "targets"),
    [
        ({}, "AllAtOnce", ["i-1"], "Failed", {"Failed": 4}),
        (AWS, "AllAtOnce", FOUR[:3], "Succeeded", {"Failed": 3, "Succeeded": 1}),
        (AWS, "AllAtOnce", FOUR, "Failed", {"Failed": 4}),
        (AWS, "OneAtATime", ["i-2"], "Failed", {"Succeeded": 1, "Failed": 1, "Skipped": 2}),
        (AWS, "OneAtATime", ["i-4"], "Succeeded", {"Succeeded": 3, "Failed": 1}),
        (AWS, "HalfAtATime", ["i-1"], "Succeeded", {"Succeeded": 3, "Failed": 1}),
        (AWS, "HalfAtATime", ["i-1", "i-2"], "Failed", {"Failed": 2, "Skipped": 2}),
    ],
)
def test_failures_count_as_in_codedeploy_unless_the_group_stops_at_the_first(
    group: dict[str, Any], config: str, failing: list[str], status: str, targets: dict[str, int]
) -> None:
    world = World(*FOUR, **group)
    ended = world.deploy("d", *failing, config=config)
    assert (ended.status, ended.targets) == (status, targets)
    assert ended.reason.startswith(f"{failing[0]}: ValidateService failed: no good")
    assert ("No rollback: no revision has succeeded" in ended.reason) == (status == "Failed")
    assert not world.work, "the instances that were in progress are stopped"


def test_zones_follow_each_other_with_a_wait_between_them() -> None:
    zonal = {"firstZoneMonitorDurationInSeconds": 30, "monitorDurationInSeconds": 10}
    config = {"zonalConfig": {**zonal, "minimumHealthyHostsPerZone": {"type": "HOST_COUNT", "value": 1}}}
    world = World("a1", "b1", "c1", "a2", "b2", "c2", zones="abcabc", configs={"zonal": config})
    world.request("d", "zonal")
    for zone, wait_s in (("a", 30), ("b", 10)):
        assert list(world.work) == [f"{zone}1"]
        world.run()
        world.wait(wait_s - 1)
        assert not world.work
        world.wait(1)
    world.run()
    assert (world.instances_that_ran("Install"), world.state("d").status) == (
        ["a1", "a2", "b1", "b2", "c1", "c2"],
        "Succeeded",
    )


def test_a_failure_rolls_the_touched_instances_back_and_the_failed_one_comes_first() -> None:
    world = released_world(*FOUR, **BALANCED)
    world.request("bad")
    world.request("next")
    world.run("i-2")
    rollback = world.state(world.state("bad").rollback_id)
    assert (rollback.status, rollback.revision, rollback.creator) == ("Succeeded", "r-good", "rollback:bad")
    assert list(world.targets(rollback.deployment_id)) == ["i-2", "i-1"]
    finished = [event.deployment_id for event in world.effects_of_type(events.DeploymentFinished)]
    assert finished == ["good", "bad", rollback.deployment_id, "next"]
    ignored = {
        command.ignore_failures
        for command in world.effects_of_type(AgentCommand)
        if command.spec.creator == "rollback:bad"
    }
    assert ignored == {model.OLD_SCRIPTS}, "the bad revision's scripts cannot block its own rollback"


def test_a_rollback_goes_on_where_an_instance_fails_and_is_not_rolled_back_itself() -> None:
    world = released_world(*FOUR)
    world.request("bad", "AllAtOnce")
    world.step("i-1", fails=True)
    world.run("i-1")
    rollback = world.state(world.state("bad").rollback_id)
    assert (rollback.status, rollback.targets, rollback.rollback_id) == ("Failed", {"Failed": 1, "Succeeded": 3}, "")


@pytest.mark.parametrize(
    ("rollback_on", "signal", "requested", "undone"),
    [
        ([], "stop", True, True),
        (["DEPLOYMENT_STOP_ON_REQUEST"], "stop", False, False),
        (["DEPLOYMENT_STOP_ON_REQUEST"], "stop", None, True),
        (["DEPLOYMENT_FAILURE", "DEPLOYMENT_STOP_ON_ALARM"], "stop", None, False),
        (["DEPLOYMENT_STOP_ON_ALARM"], "alarm", None, True),
        (["DEPLOYMENT_FAILURE"], "alarm", None, False),
    ],
)
def test_a_stop_ends_the_work_and_rolls_back_as_requested(
    rollback_on: list[str], signal: str, requested: bool | None, undone: bool
) -> None:
    world = released_world(*FOUR, autoRollbackConfiguration={"enabled": True, "events": rollback_on})
    world.request("d")
    world.signal("d", signal, rollback=requested)
    ended = world.state("d")
    assert (ended.status, bool(ended.rollback_id), ended.targets) == ("Stopped", undone, {"Failed": 1, "Skipped": 3})
    assert ended.error_code == {"stop": "MANUAL_STOP", "alarm": "ALARM_ACTIVE"}[signal]
    assert [work[0] for work in world.work.values()] == [ended.rollback_id] * undone


def test_a_paused_deployment_begins_no_instance_but_its_alarms_are_read() -> None:
    world = World(*FOUR, alarmConfiguration={"enabled": True, "alarms": [{"name": "errors"}]})
    world.request("d")
    world.signal("d", "pause")
    world.run()
    world.wait(600)
    assert (world.state("d").paused, world.state("d").targets) == (True, {"Succeeded": 1, "Pending": 3})
    assert [event.alarms for event in world.effects_of_type(events.AlarmCheckRequested)] == [["errors"]] * 300
    world.signal("d", "resume")
    world.run()
    assert (world.state("d").status, world.timer_ms) == ("Succeeded", 0)


def test_deployments_wait_in_a_queue_of_limited_length_and_can_be_stopped_there() -> None:
    world = World("i-1")
    for index in range(model.QUEUE_MAX + 2):
        world.request(f"d{index}")
    assert (world.state("d1").status, world.state("d101").error_code) == ("Queued", "THROTTLED")
    assert "waits until d0 ends" in world.state("d1").reason
    world.signal("d1", "stop")
    world.run()
    assert (world.state("d1").status, len(world.instances_that_ran("Install"))) == ("Stopped", model.QUEUE_MAX)


def test_instances_that_join_get_the_newest_good_revision_before_any_traffic() -> None:
    world = released_world("i-1", **BALANCED)
    world.wait(1)
    world.request("newer")
    for instance in ("i-2", "i-3"):
        world.member(instance, joined=True)
    world.run()
    [join] = [event for event in world.effects_of_type(events.DeploymentFinished) if event.creator == "join"]
    assert (join.revision, list(world.targets(join.deployment_id))) == ("r-newer", ["i-2", "i-3"])
    assert world.completed.index(("i-2", "ValidateService")) < world.completed.index(("i-2", "AllowTraffic"))
    world.member("i-1", joined=True, ago_ms=1)
    assert not world.work, "news from before the last deployment"


def test_an_instance_that_joined_gets_the_last_good_revision_if_the_next_deployment_never_reaches_it() -> None:
    world = released_world("i-1")
    world.request("running")
    world.request("bad")
    world.member("i-9", joined=True)
    while world.state("running").status != "Succeeded":
        world.step("i-1")
    world.run("i-1")
    last = world.effects_of_type(events.DeploymentFinished)[-1]
    assert (last.revision, world.targets(last.deployment_id)) == ("r-running", {"i-9": "Succeeded"})


def test_an_instance_that_is_being_taken_out_keeps_its_traffic_if_the_deployment_is_stopped() -> None:
    world = released_world("i-1", "i-2", **BALANCED)
    world.deploy("d", until="BlockTraffic")
    world.signal("d", "stop", rollback=False)
    assert [(event.instance, event.action) for event in world.effects_of_type(TrafficChangeRequested)][-1] == (
        "i-1",
        "allow",
    )


def test_a_failure_in_one_zone_does_not_count_against_the_next() -> None:
    one_host = {"type": "HOST_COUNT", "value": 1}
    config = {"minimumHealthyHosts": one_host, "zonalConfig": {"minimumHealthyHostsPerZone": one_host}}
    world = World(*FOUR, zones="aabb", configs={"zonal": config}, **AWS)
    assert world.deploy("d", "i-2", config="zonal").targets == {"Succeeded": 3, "Failed": 1}


def test_an_instance_that_leaves_the_group_is_left_out_or_stopped() -> None:
    world = World(*FOUR, **AWS)
    world.request("d", "HalfAtATime")
    world.member("i-1", joined=False)
    world.member("i-4", joined=False)
    world.run()
    assert world.targets("d") == {"i-1": "Failed", "i-2": "Succeeded", "i-3": "Succeeded", "i-4": "Skipped"}


# Blue/green.


def test_new_instances_take_over_in_steps_and_the_old_ones_wait_before_they_end() -> None:
    world = released_world(*FOUR, **blue_green(manual=True, keep_minutes=5, steps=(10, 50)))

    def share() -> float:
        return round(sum(world.traffic.get(instance, 0) for instance in GREEN) / sum(world.traffic.values()), 2)

    assert (world.deploy("d").status, share()) == ("Ready", 0)
    assert world.targets("d") == dict.fromkeys(GREEN, "Ready") | dict.fromkeys(FOUR, "Pending")
    world.signal("d", "switch")
    for expected in (0.1, 0.5, 1):
        world.run()
        assert share() == expected
        world.wait(10)
    assert (world.state("d").status, world.traffic, world.retirements()) == ("Baking", dict.fromkeys(GREEN, 100), [])
    world.wait(290)
    assert (world.state("d").status, world.retirements()) == ("Succeeded", [([*FOUR], True)])
    assert set(world.instances_that_ran("Install")) == set(GREEN)


@pytest.mark.parametrize("until", ["ValidateService", "AfterAllowTraffic", "AfterBlockTraffic", "the end"])
def test_a_stopped_blue_green_deployment_leaves_the_traffic_with_the_old_instances(until: str) -> None:
    world = released_world(*FOUR, **blue_green(keep_minutes=5))
    world.deploy("d", until=until)
    world.signal("d", "stop", rollback=False)
    while world.work:
        world.step(next(iter(world.work)))
        assert world.traffic
    assert (world.traffic, world.retirements()) == (dict.fromkeys(FOUR, 100), [([*GREEN], False)])
    assert set(world.instances_that_ran("ApplicationStop")) <= set(GREEN), "the old instances were never stopped"


@pytest.mark.parametrize(("config", "count"), [("OneAtATime", 1), ("HalfAtATime", 1), ("AllAtOnce", 2), ("2", 1)])
@pytest.mark.parametrize("event", ["ApplicationStop", "BeforeAllowTraffic"])
def test_new_instances_are_installed_and_get_traffic_at_the_pace_of_the_configuration(
    config: str, count: int, event: str
) -> None:
    world = released_world(*FOUR, **blue_green())
    world.deploy("d", config=config, until=event)
    assert len(world.work) == count
    world.run()
    assert world.state("d").status == "Succeeded"


ZONAL = {"zonal": {"zonalConfig": {"monitorDurationInSeconds": 600}}}


def test_new_instances_get_traffic_zone_after_zone() -> None:
    world = released_world(*FOUR, configs=ZONAL, **blue_green(manual=True, steps=(50,)))
    world.deploy("d", config="zonal", until="ApplicationStop")
    assert list(world.work) == ["g-1"]
    world.run()
    assert (world.state("d").status, world.instances_that_ran("Install")) == ("Ready", [*GREEN])
    world.signal("d", "switch")
    for wait_s, serving in ((0, {*FOUR, "g-1"}), (599, {*FOUR, "g-1"}), (1, {*FOUR, *GREEN}), (10, {*GREEN})):
        world.wait(wait_s)
        world.run()
        assert set(world.traffic) == serving


def test_a_failed_installation_in_a_later_zone_needs_no_rollback() -> None:
    world = released_world(*FOUR, configs=ZONAL, **blue_green())
    assert world.deploy("d", "g-2", config="zonal").reason.endswith("The new instances had no traffic")


def test_a_tolerated_failure_of_a_new_instance_does_not_keep_traffic_from_the_others() -> None:
    world = released_world(*FOUR, **blue_green() | AWS)
    assert world.deploy("d", "g-2", config="OneAtATime").status == "Succeeded"
    assert set(world.traffic) == {"g-1"}


@pytest.mark.parametrize(
    ("percent", "old", "new", "share"), [(5, 1, 50, "16.3"), (1, 1, 10, "3.8"), (99, 10, 1, "96.2")]
)
def test_a_step_that_the_weights_cannot_express_gets_a_warning(percent: int, old: int, new: int, share: str) -> None:
    blue = [f"i-{number}" for number in range(old)]
    green = [f"g-{number}" for number in range(new)]
    [warning] = plan.list_step_warnings([percent, 50], blue, green)
    assert f"the step of {percent} % gives the new instances {share} %" in warning
    assert plan.list_step_warnings(range(1, 96), FOUR, GREEN) == plan.list_step_warnings([percent], [], green) == []


def test_new_instances_are_terminated_if_the_switch_times_out() -> None:
    world = released_world("i-1", **blue_green(manual=True))
    world.deploy("d")
    world.wait(plan.READY_MINUTES * 60)
    assert (world.state("d").error_code, world.retirements()) == ("TIMEOUT", [([*GREEN], False)])


def test_an_old_instance_without_a_living_agent_is_replaced_all_the_same() -> None:
    world = released_world("i-1", **blue_green())
    world.deploy("d", until="BeforeBlockTraffic")
    world.wait(60)
    assert world.step("i-1") == "BlockTraffic"
    world.wait(60)
    assert (world.state("d").status, set(world.traffic)) == ("Succeeded", set(GREEN))


def test_a_new_instance_that_cannot_be_taken_out_again_is_not_ended() -> None:
    world = released_world("i-1", **blue_green(keep_minutes=5))
    world.deploy("d")
    world.signal("d", "stop")
    world.run("g-1", at="BlockTraffic")
    assert world.retirements() == [(["g-2"], False)]
    assert "may still get traffic: g-1. Remove them" in world.state(world.state("d").rollback_id).reason


def test_the_way_back_cannot_be_stopped_and_never_takes_out_the_last_healthy_server() -> None:
    world = released_world("i-1", **blue_green(steps=(10,)))
    world.deploy("d")
    world.signal("d", "alarm")
    world.signal(world.state("d").rollback_id, "stop")
    world.run()
    assert set(world.traffic) == {"i-1"}
    assert [event.up_min for event in world.effects_of_type(TrafficChangeRequested) if event.action == "block"][
        -2:
    ] == [1, 1]


def test_a_deregistered_old_instance_does_not_undo_the_release() -> None:
    world = released_world("i-1", "i-2", **blue_green())
    world.deploy("d", until="BeforeBlockTraffic")
    world.member("i-1", joined=False)
    world.run()
    assert (world.state("d").status, world.targets("d")["i-1"]) == ("Succeeded", "Skipped")


@pytest.mark.parametrize("stopped", [True, False])
def test_instances_that_start_after_the_end_of_their_deployment_are_ended(stopped: bool) -> None:
    world = World("i-1", **blue_green())
    world.prepares = False
    world.request("d")
    world.signal("d", "stop") if stopped else world.wait(LIMITS.prepare_ms / 1000)
    assert world.state("d").error_code == ("MANUAL_STOP" if stopped else "TIMEOUT")
    world.prepare(world.effects_of_type(events.PreparationRequested)[0].spec)
    assert (world.retirements(), world.work) == ([([*GREEN], False)], {})


# Time and trust.


@pytest.mark.parametrize(
    ("reports", "every_s", "fails_at_s"),
    [
        pytest.param([], 0, 60, id="silence"),
        pytest.param([("ApplicationStop", "InProgress")], 0, 60, id="silence in a script"),
        pytest.param([("ApplicationStop", "InProgress")], 15, 301, id="the time that the script may take"),
        pytest.param([("ApplicationStop", "Succeeded")], 15, 60, id="nothing after an event"),
        pytest.param([], 15, 3600, id="busy with another deployment"),
    ],
)
def test_every_wait_for_an_agent_has_an_end(reports: list[tuple[str, str]], every_s: int, fails_at_s: int) -> None:
    world = World("i-1")
    world.request("d")
    for second in range(fails_at_s):
        assert world.state("d").status == "InProgress"
        for name, status in reports if second % 10 == 0 else ():  # a repeated report gives no more time
            world.report("i-1", name, status, budget_ms=300_000)
        if every_s and second % every_s == 0:
            world.report("i-1", "", "", waits_for="other")
        world.wait(1)
    assert "i-1: " in world.state("d").reason
    assert "no report in time. Check that its agent is running" in world.state("d").reason
    assert not world.work, "the agent is told to end its work"


@pytest.mark.parametrize("status", ["Succeeded", "Failed"])
def test_reports_of_others_than_the_commanded_instance_change_nothing(status: str) -> None:
    world = World("i-1", "i-2")
    world.request("d")
    before = world.group
    for instance in ("i-2", "stranger"):
        world.report(instance, "ApplicationStop", status, like="i-1")
    assert world.group == before


@pytest.mark.parametrize("name", [*model.BLOCK[1:], *model.INSTALL, *model.ALLOW])
def test_a_lifecycle_event_counts_only_after_all_before_it(name: str) -> None:
    world = World("i-1", **BALANCED)
    world.request("d")
    before = world.group
    world.report("i-1", name, "Succeeded")
    assert world.group == before


ANY_INSTANCE = st.sampled_from([*FOUR, *GREEN])
ANY_NAME = st.sampled_from(["d1", "d2", "d3"])
ACTIONS = st.one_of(
    st.tuples(st.just("request"), ANY_NAME, st.sampled_from(["", "HalfAtATime", "1"])),
    st.tuples(st.just("work"), st.integers(1, 40)),
    st.tuples(st.just("work"), st.integers(1, 40)),
    st.tuples(st.just("fail"), ANY_INSTANCE),
    st.tuples(st.just("signal"), st.sampled_from(["stop", "alarm", "pause", "resume", "switch", "finish"])),
    st.tuples(st.just("wait"), st.sampled_from([1, 10, 61, 400]), st.booleans()),
    st.tuples(st.just("member"), st.sampled_from(FOUR), st.booleans()),
)


def apply(world: World, action: tuple[object, ...]) -> None:
    match action:
        case ("request", str(name), str(config)):
            world.request(name, config)
        case ("work", int(count)):
            for index in range(count):
                if world.work:
                    world.step(list(world.work)[index % len(world.work)])
                assert not world.halfway & set(world.traffic), "no instance is half installed and in traffic"
        case ("fail", str(instance)) if instance in world.work:
            world.step(instance, fails=True)
        case ("signal", str(signal)) if world.group.current:
            world.signal(world.group.current.id, signal)
        case ("wait", int(seconds), bool(down)):
            world.wait(seconds, down=down)
        case ("member", str(instance), bool(joined)):
            world.member(instance, joined=joined)


@examples(200)
@given(st.sampled_from(["strict", "aws", "blue/green"]), st.lists(ACTIONS, max_size=25))
def test_every_history_ends_and_an_event_that_comes_twice_changes_nothing(
    kind: str, history: list[tuple[object, ...]]
) -> None:
    groups = {
        "strict": BALANCED,
        "aws": BALANCED | AWS,
        "blue/green": blue_green(manual=True, keep_minutes=5, steps=(50,)),
    }
    world = released_world(*FOUR, **groups[kind])
    world.twice = True
    for action in history:
        if action[0] == "request" and kind == "blue/green":
            action = ("request", "d1", action[2])
        apply(world, action)
        current = world.group.current
        assert current is None or current.paused or world.timer_ms, "whatever runs has a timer"
        assert current is not None or not world.group.queue
    while world.group.current:
        world.signal(world.group.current.id, "resume")
        world.wait(plan.READY_MINUTES * 60)
    ends = [event.deployment_id for event in world.effects_of_type(events.DeploymentFinished)]
    assert sorted(ends) == sorted({event.deployment_id for event in world.effects_of_type(DeploymentChanged)}), (
        "each ends once"
    )
    assert all(set(world.targets(name).values()) <= set(model.TARGET_ENDED) for name in ends)
    commands = [command.command_id for command in world.effects_of_type(AgentCommand) if command.events]
    assert len(commands) == len(set(commands))
