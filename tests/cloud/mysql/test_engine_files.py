"""When a server's files can be trusted after a crash of its machine."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from sixfold.machine import clock as clocks
from sixfold.machine import platform
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.shared.programs import debian


@pytest.mark.parametrize("exit_code", [0, 1])
async def test_files_are_trusted_after_a_reboot_only_if_a_clean_stop_has_synced_them_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exit_code: int
) -> None:
    engine = Engine(debian.Programs(), tmp_path, Keys(bytes(32)), clocks.SystemClock())
    with engine.replace_data_dir() as data:
        (data / "shop").mkdir()
        (data / "shop/orders.ibd").touch()
    engine._process = await asyncio.create_subprocess_exec("sh", "-c", f"exit {exit_code}")
    await engine._process.wait()
    synced_in_time: set[Path] = set()
    monkeypatch.setattr(platform, "sync_path", lambda path: None if engine.is_shut_down else synced_in_time.add(path))
    await engine.stop()
    assert engine.is_usable
    monkeypatch.setattr(platform, "read_boot_id", lambda: b"the next boot")
    assert engine.is_usable == (exit_code == 0)
    if engine.is_usable:
        assert synced_in_time >= {tmp_path, engine.data, *engine.data.rglob("*")}
