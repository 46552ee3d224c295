"""An idle system does not load large libraries that only some requests need. `make bench NAME=size` measures its memory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.timeouts import HANG_TIMEOUT_S

FIRST_USE = (
    *("asyncssh", "boto3", "botocore", "dulwich.pack", "dulwich.repo", "httpx", "joserfc", "obstore", "regex"),
    *("aiokafka", "lmdb"),  # on the embedded log
    "prometheus_client",
)
"""Each takes 1 to 6 MB. Import it in the function that needs it, or in a module that is imported there."""
PROGRAM = """
import sys
from pathlib import Path
from unittest import mock

from sixfold import bus; from sixfold.machine import clock
from sixfold.catalog import load_catalog
from sixfold_functions.shared.stores import object_store
from sixfold.gateway import app
from sixfold.process import Process
from sixfold.supervisor import forkserver, spawn
from sixfold_functions.kms.serve import aws_json; from sixfold_functions.kms.serve import signed_requests

forkserver.preload((), (*spawn.GATEWAY, *bus.get_backend_modules("embedded:")))

catalog = load_catalog()
data_dir = Path(sys.argv[1])
process = Process(name="gateway", data_dir=data_dir, registry=catalog.registry, clock=clock.SystemClock())
process.bus = mock.Mock(url="embedded:")
app.create_app(process, catalog.capabilities, "http://127.0.0.1:6480")

backups = object_store.open_store(str(data_dir / "backups"))
backups.create("marker", b"")
backups.read(backups.names()[0].name)
backups.delete("marker")

aws_json.encode_result(signed_requests.MAINTENANCE, {})  # every hour

print(*sys.modules)
"""


def test_the_fork_server_the_gateway_and_a_local_backup_import_no_library_before_its_first_use(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    completed = subprocess.run(command, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert (completed.returncode, completed.stderr) == (0, "")
    modules = completed.stdout.split()
    assert "sixfold_functions.git.routes" in modules
    assert [name for name in FIRST_USE if name in modules] == []
