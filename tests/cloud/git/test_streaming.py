"""Packs stream through the gateway, and every side of a call has its limits."""

from __future__ import annotations

import asyncio
import base64
import glob
import gzip
import random
import re
from pathlib import Path

import httpx
import pytest
from tests.cloud.git import local_server
from tests.cloud.git.git_client import Git, GitFailedError
from tests.support import leftovers
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.bus.base import Bus
from sixfold.network import credentials
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.settings import MIB, GitSettings
from sixfold_functions.git.transport import pkt_line, smart_http

BIG_BYTES = 96 * MIB
pytestmark = pytest.mark.usefixtures("web")
FETCH = {"Content-Type": "application/x-git-upload-pack-request"}
PUSH = {"Content-Type": "application/x-git-receive-pack-request"}


def read_peak_bytes(pid: int) -> int:
    """The most memory that a process ever held."""
    match = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert match
    return int(match[1]) * 1024


def find_git_pids(path: Path) -> list[int]:
    """Pids of git's programs that serve a repository."""
    return [pid for pid, command_line in leftovers.find_processes(path).items() if "--stateless-rpc" in command_line]


def read_token(data_dir: Path) -> str:
    return credentials.read_token(data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)


def build_request_head(data_dir: Path, service: str, length: int) -> bytes:
    basic = base64.b64encode(f"sixfold:{read_token(data_dir)}".encode()).decode()
    return (
        f"POST /git/web/{service} HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Basic {basic}\r\n"
        f"Content-Type: application/x-{service}-request\r\nContent-Length: {length}\r\n\r\n"
    ).encode()


async def connect(url: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", int(re.findall(r":(\d+)", url)[0]))


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_big_pack_streams_through_in_bounded_memory(git: Git, data_dir: Path) -> None:
    """In a push and in a clone."""
    async with local_server.spawn_gateway(data_dir) as (url, child):
        directory = await git.create_working_copy("work", f"{url}/git/web")
        await git("push", "--quiet", "origin", "main", cwd=directory)
        before = read_peak_bytes(child.pid)
        await git("config", "core.compression", "0", cwd=directory)
        await git.commit(directory, "big", random.Random(6).randbytes(BIG_BYTES))
        await git("push", "--quiet", "origin", "main", cwd=directory)
        await git("clone", "--quiet", f"{url}/git/web", "copy")
        assert (git.home / "copy" / "big").stat().st_size == BIG_BYTES
        assert read_peak_bytes(child.pid) - before < 24 * MIB


async def test_a_pack_over_the_limit_is_rejected(
    git: Git, data_dir: Path, bus: Bus, web: Path, repositories: GitRepositories
) -> None:
    async with local_server.serve_git(data_dir, bus, settings=GitSettings(pack_bytes_max=2 * MIB)) as url:
        directory = await git.create_working_copy("work", f"{url}/git/web")
        await git.commit(directory, "big", random.Random(6).randbytes(4 * MIB))
        with pytest.raises(GitFailedError, match=r"exceeds maximum allowed size"):
            await git("push", "origin", "main", cwd=directory)
    assert repositories.list_refs("web") == {}
    assert glob.glob(f"{web}/objects/pack/*") + glob.glob(f"{web}/objects/tmp*") == []


PACKED = {**FETCH, "Content-Encoding": "gzip"}
HAVE = pkt_line.encode_packet(b"have " + b"a" * 40 + b"\n")


async def test_a_request_that_is_not_valid_or_too_large_is_rejected(data_dir: Path, bus: Bus) -> None:
    bomb = gzip.compress(pkt_line.encode_packet(b"command=fetch") + b"0001" + HAVE * (32 * MIB // len(HAVE)))
    settings = GitSettings(fetch_request_bytes_max=MIB)
    async with (
        local_server.serve_git(data_dir, bus, settings=settings) as url,
        httpx.AsyncClient(
            base_url=url, auth=("sixfold", read_token(data_dir)), timeout=HANG_TIMEOUT_S, trust_env=False
        ) as http,
    ):
        for service, body, headers, status, reason in (
            ("upload", bomb, {**PACKED, "Git-Protocol": "version=2"}, 413, "larger than"),
            ("upload", gzip.compress(b"0000")[:-4], PACKED, 400, "not valid gzip"),
            ("receive", gzip.compress(b"0000") + b"x", {**PACKED, **PUSH}, 400, "data follows its end"),
            ("upload", b"no gzip at all", PACKED, 400, "not valid gzip"),
            ("upload", b"x", {**FETCH, "Content-Encoding": "br"}, 415, ""),
            ("upload", b"0000", {}, 415, ""),
            ("receive", b"GET / HTTP/1.1", PUSH, 400, "four hex digits"),
        ):
            response = await http.post(f"/git/web/git-{service}-pack", content=body, headers=headers)
            assert (response.status_code, reason in response.text) == (status, True)
        assert (await http.get("/git/web/info/refs")).status_code == 403


@pytest.mark.parametrize("length", [1000, 4], ids=["sending", "reading"])
async def test_a_client_that_stops_gets_a_timeout(
    data_dir: Path, bus: Bus, web: Path, length: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(smart_http.StreamingResponse, "write", staticmethod(local_server.hang))
    async with local_server.serve_git(data_dir, bus, settings=GitSettings(idle_timeout_s=0.2)) as url:
        reader, writer = await connect(url)
        writer.write(build_request_head(data_dir, "git-receive-pack", length) + b"0000")
        assert (await asyncio.wait_for(reader.read(1000), HANG_TIMEOUT_S)).startswith(b"HTTP/1.1 408")
        writer.close()
        assert find_git_pids(web) == []


async def test_half_a_push_moves_nothing_and_leaves_no_process(
    data_dir: Path, url: str, web: Path, repositories: GitRepositories
) -> None:
    _, writer = await connect(url)
    command = pkt_line.encode_packet(b"%s %s refs/heads/main\0 report-status" % (b"0" * 40, b"1" * 40)) + pkt_line.FLUSH
    writer.write(build_request_head(data_dir, "git-receive-pack", 1000) + command)
    await eventually(lambda: find_git_pids(web), "git serves")
    writer.transport.abort()
    await eventually(lambda: not find_git_pids(web), "no git serves any more")
    assert repositories.list_refs("web") == {}


async def test_no_secret_of_this_process_reaches_gits_programs(
    data_dir: Path, url: str, web: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret-of-this-process")
    _, writer = await connect(url)
    writer.write(build_request_head(data_dir, "git-upload-pack", 1000))
    (pid,) = await eventually(lambda: find_git_pids(web), "git serves")
    environment = await asyncio.to_thread(Path(f"/proc/{pid}/environ").read_bytes)
    assert b"GIT_CONFIG_COUNT" in environment
    assert b"secret-of-this-process" not in environment
    writer.transport.abort()
    await eventually(lambda: not find_git_pids(web), "no git serves any more")
