"""A warning names a command or an image that has another version of Sixfold than the controller."""

from __future__ import annotations

import contextlib
import importlib.metadata
import types
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import structlog
from msgspec.structs import replace
from tests.cloud.serverless.kubernetes.test_leader import run_controller
from tests.support.waiting import eventually

from sixfold.bus import open_bus
from sixfold.errors import SixfoldError
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless import catalog
from sixfold_functions.serverless.kubernetes import checks, leader
from sixfold_functions.serverless.kubernetes.reports import CheckReport
from sixfold_functions.serverless.requests import requests


async def test_a_command_warns_if_the_controller_has_another_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @contextlib.asynccontextmanager
    async def open_process() -> AsyncIterator[Process]:
        async with open_bus("embedded:", data_dir=tmp_path) as bus:
            process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry(catalog.EVENTS), bus=bus)
            try:
                yield process
            finally:
                await process.resources.close()

    async def has_warning() -> bool:
        with structlog.testing.capture_logs() as logs, contextlib.suppress(SixfoldError):
            await requests.submit(user, requests.Decide("unknown", "abort"))
        return "controller.other_version" in [log.get("action") for log in logs]

    monkeypatch.setattr(catalog, "has_changelogs", lambda bus_url: True)  # only Kafka has a controller otherwise
    async with run_controller(open_process, "pod") as controller, open_process() as user:
        await eventually(controller.is_elected.is_set, "the controller leads")
        assert not await has_warning()
        monkeypatch.setattr(leader, "metadata", types.SimpleNamespace(version=lambda name: "99.0.0"))
        assert await has_warning()


def test_the_check_of_an_image_warns_of_another_version() -> None:
    report = CheckReport(pod="pod", entry_point="", compressed=b"", sixfold_version="99.0.0")
    assert "warning: it has Sixfold 99.0.0" in checks._describe_image("shop:1", report)
    report = replace(report, sixfold_version=importlib.metadata.version("sixfold"))
    assert checks._describe_image("shop:1", report) == "shop:1"
