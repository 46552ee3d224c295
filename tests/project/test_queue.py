"""CI stores the times of each file, and its queue uses them."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.checkout import ROOT
from tests.support.ci import scheduling, times

BUSY = """
import os, subprocess, sys
LOOP = "import os, time\\nwhile time.process_time() < 0.5: pass\\n"

def test_child():
    subprocess.run([sys.executable, "-c", LOOP])

def test_daemon():
    lifeline, _ = os.pipe()  # it ends with this process
    program = f"import os\\nif os.fork(): os._exit(0)\\n{LOOP}os.close(1); os.read(0, 1)"
    subprocess.run([sys.executable, "-c", program], stdin=lifeline, stdout=subprocess.PIPE)
"""
PLAIN = """
import pytest
pytestmark = pytest.mark.slow

def test_plain(): pass

@pytest.mark.kafka
def test_broker(): pass
"""


def run_files(directory: Path, files: dict[str, str], *options: str) -> str:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment["PYTEST_PLUGINS"] = "xdist.plugin,tests.support.ci.plugin,tests.support.ci.scheduling"
    command = [sys.executable, "-m", "pytest", "--verbose", "--dist=loadgroup", "--no-loadscope-reorder", *options]
    return subprocess.check_output(command, cwd=directory, env=environment, text=True)


@pytest.mark.slow
def test_the_cpu_time_of_a_file_includes_its_children_and_daemons(tmp_path: Path) -> None:
    run_files(tmp_path, {"test_busy.py": BUSY, "test_next.py": "def test(): pass"}, "--times=t")
    busy, following = times.read(tmp_path / "t").values()
    assert (busy.tests, following.tests) == (2, 1)
    assert min(busy.cpu_s, busy.wall_s) >= 0.9 > following.cpu_s


@pytest.mark.slow
def test_clusters_and_tests_on_the_shared_broker_each_get_one_process_and_the_longest_come_first(
    tmp_path: Path,
) -> None:
    names = ["tests/test_a.py", "tests/test_b.py", "tests/cloud/mysql/test_c.py", "tests/models/faults/test_d.py"]
    output = run_files(tmp_path, dict.fromkeys(names, PLAIN), "-n2")
    tests: dict[str, list[str]] = {}
    for process, test in re.findall(r"\[(gw\d)\] .*PASSED \S+/test_(\w\.py::\w+)", output):
        tests.setdefault(process, []).append(test.replace(".py::test_", " "))
    with_broker, with_clusters = sorted(tests.values())
    assert with_clusters[:4] == ["c plain", "c broker", "d plain", "d broker"]
    assert with_broker[:2] == ["a broker", "b broker"]
    assert sorted(with_clusters[4:] + with_broker[2:]) == ["a plain", "b plain"]


def test_the_files_with_clusters_exist() -> None:
    assert [name for name in scheduling.CLUSTER_FILES if not (ROOT / name).exists()] == []
