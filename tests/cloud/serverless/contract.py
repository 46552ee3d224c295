"""What releases guarantee on each `Platform`. A test class inherits a contract, and has a fixture `app`."""

from __future__ import annotations

import socket

import pytest
from tests.cloud.serverless.applications import (
    DEADLINE_S,
    EVENTS,
    KEYS,
    MANY_ATTEMPTS,
    POLL_S,
    Application,
    list_labels,
)
from tests.support.waiting import eventually_sync

WORKFLOW = """
class Approved(Event, topic="{name}.approved", key="key", format="json"):
    key: str

async def read_label() -> str:
    return "{label}"

@workflow(name="{name}-order", on=Added, steps=[read_label], signals=[Approved], emits=[Counted], start="earliest")
async def order(added: Added, run: Run) -> None:
    first = await run.step(read_label)
    run.emit(Counted(key=added.key, sequence=1, total=0, label=first))
    await run.receive(Approved)
    second = await run.step(read_label)
    run.emit(Counted(key=added.key, sequence=2, total=0, label=first + " " + second))
"""
SECOND_FUNCTION = """
class Approved(Event, topic="{name}.approved", key="key", format="json"):
    key: str

@function(name="{name}-mail", on=Approved, timeout_s=10)
async def mail(approved: Approved, ctx: Context) -> None:
    {statement}
"""
DATABASE = """
import asyncio

async def connect():
    _, writer = await asyncio.open_connection(*{address})
    yield writer
"""


class OutageContract:
    """The urgent release. On one machine, each run of CI checks it."""

    @pytest.mark.parametrize("fault", ["cannot start", "crashes"])
    def test_a_fix_passes_its_canary_although_the_live_version_is_broken(self, app: Application, fault: str) -> None:
        if fault == "crashes":
            app.release(app.format_source("old", "os._exit(3)", options=MANY_ATTEMPTS))
        else:
            with socket.create_server((app.host, 0)) as database:
                source = app.format_source("old", workers=(0, 1), options="resources=connect")
                app.release(DATABASE.format(address=database.getsockname()) + source)
                app.wait_until_asleep()

        with app.under_load():
            eventually_sync(app.has_crashed, "the live version is broken", DEADLINE_S, every_s=POLL_S)
            released = app.release(app.format_source("new"), "--canary", "1s")
        [comparison] = released["comparisons"]
        assert (released["state"], comparison["stable"]["successes"]) == ("released", 0)
        assert app.probe() == list_labels("new")


class PlatformContract:
    """Each `probe` also checks that the totals in the table continue, and that no event is lost or out of order."""

    def test_only_a_new_version_that_passes_its_checks_replaces_the_workers(self, app: Application) -> None:
        first = app.release(app.format_source("old"))
        assert (first["state"], first["number"]) == ("released", 1)
        assert app.probe() == list_labels("old")
        workers = app.list_workers()
        aliases = app.describe()["aliases"]

        assert app.release(app.format_source("old"))["state"] == "unchanged"
        rejected = app.release("import a_missing_module", code=1)
        assert rejected["state"] == "rejected"
        assert "a_missing_module" in rejected["reason"]

        description = app.describe()
        assert (len(description["versions"]), description["aliases"]) == (1, aliases)
        assert app.probe() == list_labels("old")
        assert app.list_workers() == workers

    def test_a_canary_has_its_partition_until_it_is_promoted_and_a_rollback_undoes_that(self, app: Application) -> None:
        app.release(app.format_source("old"))
        assert app.probe() == list_labels("old")

        partition = app.start_canary(app.format_source("new"))
        assert app.probe() == list_labels("old", "new", partition)

        assert app.call("releases", "promote", app.name)["state"] == "released"
        assert app.probe() == list_labels("new")

        assert app.call("releases", "rollback", app.name)["number"] == 1
        assert app.probe() == list_labels("old")

    def test_the_old_version_handles_the_events_of_a_failed_canary_in_order(self, app: Application) -> None:
        app.release(app.format_source("old"))
        with app.under_load():
            failed = app.release(app.format_source("new", "raise PermanentError('a bug')"), "--canary", "1h", code=1)
        assert (failed["state"], failed["redriven"]) == ("rolled_back", 0)
        assert "a bug" in failed["reason"]
        assert app.probe() == list_labels("old")

    def test_an_open_run_of_a_workflow_continues_in_the_new_version(self, app: Application) -> None:
        app.release((EVENTS + WORKFLOW).format(name=app.name, label="old"))
        app.publish("added", "order-1", sequence=1)
        app.wait_for_results(1)

        app.release((EVENTS + WORKFLOW).format(name=app.name, label="new"), "--no-canary")
        app.publish("approved", "order-1")
        assert [result.label for result in app.wait_for_results(2)] == ["old", "old new"]

    def test_an_idle_function_has_no_worker_until_an_event_wakes_it(self, app: Application) -> None:
        app.release(app.format_source("old", workers=(0, 1)))
        assert app.probe() == list_labels("old")
        app.wait_until_asleep()
        assert app.probe() == list_labels("old")

    def test_a_function_that_falls_behind_gets_another_worker_and_its_deletion_leaves_none(
        self, app: Application
    ) -> None:
        app.release(app.format_source("old", "await asyncio.sleep(0.5)", workers=(1, 2)))
        assert len(app.list_members()) == 1
        with app.under_load():
            eventually_sync(lambda: len(app.list_members()) == 2, "it has two workers", DEADLINE_S, every_s=POLL_S)
        assert app.read_labels() == list_labels("old")
        assert len(app.list_workers()) == 2

        app.delete()
        assert app.call("releases", "list") == []
        assert app.list_members() == []

    def test_a_default_release_tests_the_functions_with_traffic_and_names_the_others(self, app: Application) -> None:
        mail = SECOND_FUNCTION.format(name=app.name, statement="pass")
        assert app.release(app.format_source("first"))["untested"] == {app.function: "no version was live"}
        idle = app.release(app.format_source("old") + mail)
        assert idle["comparisons"] == []
        assert idle["untested"] == {
            app.function: "there was no traffic in the last minute",
            f"{app.name}-mail": "a new function gets no canary",
        }
        with app.under_load():
            app.wait_for_results(2 * len(KEYS))
            busy = app.release(app.format_source("new") + mail)
        assert busy["untested"] == {f"{app.name}-mail": "the canary got no event"}
        assert app.probe() == list_labels("new")

    @pytest.mark.parametrize("defect", ["raise ValueError('a bug')", "await asyncio.Event().wait()"])
    def test_a_default_release_is_rolled_back_also_if_its_traffic_misses_the_first_partition(
        self, app: Application, defect: str
    ) -> None:
        def format_source(statement: str) -> str:
            return app.format_source("any") + SECOND_FUNCTION.format(name=app.name, statement=statement)

        app.release(format_source("pass"))
        app.publish("approved", KEYS[0])  # with these events, the canary prefers the first partition
        app.publish("added", KEYS[0], sequence=1)
        with app.under_load(lambda: app.publish("approved", KEYS[-1])):
            app.wait_for_results(1)
            failed = app.release(format_source(defect), code=1)
        assert failed["state"] == "rolled_back"
        assert f"{app.name}-mail" in failed["reason"]

    def test_a_paused_function_does_not_keep_the_default_canary_from_the_others(self, app: Application) -> None:
        mail = SECOND_FUNCTION.format(name=app.name, statement="pass")
        app.release(app.format_source("old") + mail)
        app.call("pause", f"{app.name}-mail")
        with app.under_load():
            failed = app.release(app.format_source("new", "raise PermanentError('a bug')") + mail, code=1)
        assert [comparison["function"] for comparison in failed["comparisons"]] == [app.function]
        assert app.probe() == list_labels("old")
