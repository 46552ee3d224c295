"""SeaweedFS from conda-forge: a real S3 server that checks signatures and keeps its objects on disk."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.support import brokers
from tests.support.waiting import eventually_sync

from sixfold.files.lock import FileLock

BUCKET = "backups"
_PREFIX = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "sixfold" / "seaweedfs"
_PROGRAM = _PREFIX / "bin" / "weed"
_START_TIMEOUT_S = 120
_UNSIGNED = "x-amz-content-sha256: UNSIGNED-PAYLOAD"


def provide() -> str:
    """Fetches the server unless it is there. Returns why it cannot be used; empty if it can."""
    _PREFIX.parent.mkdir(parents=True, exist_ok=True)
    lock = FileLock(_PREFIX.with_suffix(".lock"))
    lock.acquire(wait=True)
    try:
        if not _PROGRAM.exists():
            if not shutil.which("micromamba"):
                return "SeaweedFS is missing; install micromamba, which fetches it"
            options = ("--quiet", "--yes", "--prefix", str(_PREFIX), "--override-channels", "--channel", "conda-forge")
            subprocess.run(["micromamba", "create", *options, "seaweedfs"], check=True)
    finally:
        lock.release()
    return ""


@contextlib.contextmanager
def run(
    directory: Path, address: str = "127.0.0.1", command: Callable[..., list[str]] = lambda *args: list(args)
) -> Iterator[dict[str, str]]:
    """Runs a server with the bucket `BUCKET` during the block. Yields the variables that its clients need.

    `command` builds a command line for the machine that has `address`.
    """
    directory.mkdir(parents=True)
    credentials = {"accessKey": "sixfold", "secretKey": secrets.token_hex()}
    identity = {"name": "sixfold", "credentials": [credentials], "actions": ["Admin", "Read", "Write", "List"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    parts = ("master", "volume", "filer", "s3")
    ports = {f"{part}.port{suffix}": brokers.free_port() for part in parts for suffix in ("", ".grpc")}
    options = {
        **ports,
        "dir": directory,
        "ip": address,
        "s3": "true",
        "s3.config": directory / "s3.json",
        "s3.port.iceberg": 0,
        "master.telemetry": "false",
        "master.volumeSizeLimitMB": 1024,
        "volume.max": 64,
        "volume.minFreeSpace": "100MiB",
    }
    arguments = [f"-{name}={value}" for name, value in options.items()]
    endpoint = f"http://{address}:{ports['s3.port']}"

    def send(method: str, path: str, *curl_options: str) -> bool:
        assert server.poll() is None, (directory / "log").read_text()
        signature = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", ":".join(credentials.values()))
        request = ("--noproxy", "*", "--silent", "--fail", "--request", method, *curl_options, f"{endpoint}/{path}")
        return subprocess.run(command("curl", *signature, *request), capture_output=True).returncode == 0

    with (directory / "log").open("wb") as log:
        server_command = command(str(_PROGRAM), "server", *arguments)
        server = subprocess.Popen(server_command, cwd=directory, stdout=log, stderr=log, start_new_session=True)
    try:
        eventually_sync(lambda: send("PUT", BUCKET), "SeaweedFS has created the bucket", _START_TIMEOUT_S, every_s=0.5)
        # A new server needs up to 20 s to overwrite its first object. A client would repeat that request, and the
        # attempts that it has given up would bring the object back after its deletion.
        for method, content in (("PUT", "first"), ("PUT", "second"), ("DELETE", "")):
            assert send(method, f"{BUCKET}/probe", "--data", content, "--header", _UNSIGNED), f"{method} has failed"
        yield {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ENDPOINT_URL_S3": endpoint,  # a developer's own value would win
            "AWS_ACCESS_KEY_ID": credentials["accessKey"],
            "AWS_SECRET_ACCESS_KEY": credentials["secretKey"],
            "AWS_REGION": "us-east-1",
        }
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
