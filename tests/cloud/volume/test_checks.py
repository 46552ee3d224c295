"""What `sixfold doctor` and `sixfold volume status` say about a volume that cannot write."""

from __future__ import annotations

import contextlib
from pathlib import Path
from unittest import mock

import pytest
from tests.cloud.volume.in_process_cluster import LONG_TIMEOUTS, InProcessVolume, render_status
from tests.support.waiting import eventually

from sixfold.capability import Problem
from sixfold.cli import base, doctor
from sixfold.supervisor import control
from sixfold_functions.volume import checks
from sixfold_functions.volume.services.quarantine import QuarantineError


def report_process(monkeypatch: pytest.MonkeyPatch, process: control.ProcessStatus) -> None:
    """Makes the supervisor's status show only `process`."""
    status = control.SystemStatus(pid=1, bus_url="", gateway_url="", data_dir="", processes=(process,))
    monkeypatch.setattr(control, "send_request", mock.AsyncMock(return_value=status))


async def list_problems(volume: InProcessVolume) -> list[Problem]:
    return [problem async for problem in checks.check_quorum(volume.process("doctor"))]


async def test_a_process_that_starts_again_after_a_crash_is_a_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    report_process(monkeypatch, control.ProcessStatus(name="node", state="starting", restarts=1, crashes=1))
    system = doctor._SystemChecks(mock.Mock(base.Settings, data_dir=tmp_path), mock.Mock(), contextlib.AsyncExitStack())
    assert (await doctor.run_check("processes", system.check_processes)).status == "fault"


async def test_a_volume_without_a_write_quorum_is_a_fault_only_in_a_running_system(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "REPLY_TIMEOUT_S", 0.1)
    await volume.stop("a1", "a2", "b1")
    assert await list_problems(volume) == []
    report_process(monkeypatch, control.ProcessStatus(name="volume.storage.a1", state="stopped"))
    (problem,) = await list_problems(volume)
    assert not problem.is_warning
    assert "sixfold start volume.storage" in problem.fix


@pytest.mark.parametrize("damaged", [("a1", "a2", "b1"), ("a1", "a2", "b1", "b2")], ids=["three", "four"])
async def test_the_advice_for_damaged_nodes_is_true(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch, damaged: tuple[str, ...]
) -> None:
    monkeypatch.setattr("sixfold_functions.volume.services.quarantine.ROUNDS", 0)  # too few nodes would respond
    records = [b"record" * 100] * 3
    await volume.append_each(records)
    await volume.stop(*damaged)
    for node in damaged:
        directory = volume.directory(node)
        segment = max(directory.glob("*.seg"))
        segment.write_bytes(segment.read_bytes()[:1000])
        with pytest.raises(QuarantineError, match=r"If at least three other nodes .* away .* Otherwise .* its backup"):
            await volume.start(node)
        directory.rename(directory.with_name(f"moved-{node}"))
    await volume.start(*damaged)
    if len(damaged) == 3:
        async with volume.writer(settings=LONG_TIMEOUTS):
            await eventually(lambda: volume.is_caught_up(len(records)), "all nodes count again", 60.0)
        assert await volume.read("a1") == records
        return
    report_process(monkeypatch, control.ProcessStatus(name="volume.storage.a1", state="running"))
    (problem,) = await list_problems(volume)
    for text in (problem.fix, render_status(await volume.status())):
        assert "from its backup" in text
        assert "start volume.storage" not in text
