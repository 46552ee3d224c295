"""Damages each kind of file of a used data directory. Readers give the right answer or a named fault, and so does `doctor`."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
import re
import shutil
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import httpx
import pytest
from examples.demo import system
from tests.support.checkout import Checkout
from tests.support.tree import ProcessTree
from tests.support.waiting import CLOCK, eventually

from sixfold import bus as buses
from sixfold import errors
from sixfold.bus import embedded, export_format
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.catalog import load_catalog
from sixfold.cli import doctor
from sixfold.files import system_file
from sixfold.network import credentials
from sixfold.supervisor import formats
from sixfold_functions.deploy.agent.state_directory import StateDirectory
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.iam.tokens import development_issuer
from sixfold_functions.shared.root_key import checks as root_key_checks
from sixfold_functions.shared.root_key import root_key
from sixfold_functions.shared.stores import content_store

LOG = "bus/log.sqlite"
LOG_FLIPS = 40
UNCHECKED = re.compile(
    r"""
    # text for people
      logs/.* | [^/]*\.log | pipeline/builds/[^/]+/log | deploy/instances/[^/]+/instructions/.*-install\.json
    # the content is not read, or is written again at a start
    | .*lock | run/.* | pipeline/builds/[^/]+/starts | handling/.*\.journal | deploy/instances/[^/]+/(role|tmp)/.*
    # they are not synced, and are ignored if they are damaged; `floor` has two checked copies
    | bus/log\.committed | volume/[^/]+/[^/]+/(scrub|acknowledged|floor)
    # people may edit an export; `tables repair` and `tables import` compare its checksum
    | release-exports/.*
    # the deployed application's own files
    | deploy/instances/[^/]+/(root|home|revisions)/.*
    # git's formats without a checksum
    | git/[^/]+/(config|packed-refs|logs/.*|(objects/)?info/.*)
    """,
    re.VERBOSE,
)
"""Files whose damage `doctor` need not name."""
Reader = Callable[[], Awaitable[object]]


async def use_system(data_dir: Path, work: Path) -> None:
    """Runs a system with users, keys, a protected branch, a pull request, LFS, a pipeline, a deployment and a volume."""
    tree = ProcessTree(data_dir)
    checkout = await Checkout(work).create()
    shell = system.Shell(data_dir, tree.bus_url, work)
    await tree.start()
    try:
        url = (await shell.call("git", "create", "web"))["clone_url"]
        await checkout.push(data_dir, url)
        commit = await checkout.git("rev-parse", "HEAD")
        repositories = GitRepositories(data_dir)
        await repositories.run("web", "update-ref", "refs/heads/topic", f"{commit}^")
        await shell.call("git", "protections", "create", "web", "main", "--approvals", "1")
        await shell.call(
            "pr", "create", "--repository", "web", "--from", "main", "--into", "topic", "--title", "A change"
        )
        await shell.call("iam", "users", "create", "alice")
        await shell.call("kms", "create-key", "--alias", "alias/payments")
        await shell.call("volume", "append", "--count", "10")
        development_issuer.create(data_dir, "local")
        await repositories.lfs.objects.put(repositories.lfs.get_owner(repositories.path("web")), b"a large file")
        await shell.call("pipeline", "show", "web", "--commit", commit, "--follow")
        await eventually(lambda: any(data_dir.glob("backups/default/redo/*/0*")), "the volume has a backup")
        assert await run_doctor(data_dir) == "", "a running system has no damage"
        await check_health_with_damaged_root_key(data_dir)
    finally:
        await tree.stop()
        await system.stop_deployed_services(data_dir)


async def check_health_with_damaged_root_key(data_dir: Path) -> None:
    async with httpx.AsyncClient(base_url=system_file.read_gateway_url(data_dir) or "", trust_env=False) as http:

        async def has_status(status: str) -> bool:
            return bool((await http.get("/health")).json()["status"] == status)

        await eventually(functools.partial(has_status, "ok"), "the system is healthy")
        with damaged(root_key.get_file_path(data_dir), b"damaged"):
            await eventually(functools.partial(has_status, "degraded"), "health shows the damaged root key")


async def run_doctor(data_dir: Path) -> str:
    """Returns the problems that `doctor --deep` adds to `doctor`, and those of the root key."""
    checks = doctor.list_deep_checks(data_dir, "embedded:", load_catalog())
    checks["root-key"] = functools.partial(root_key_checks.problems, data_dir)
    results = [await doctor.run_check(name, check) for name, check in checks.items()]
    return "\n".join(f"{problem.description}; {problem.fix}" for result in results for problem in result.problems)


async def read_log(data_dir: Path) -> list[export_format.Page]:
    """Returns all topics, records, committed offsets and table rows. Reads a copy, because opening a log writes to it."""
    copy = data_dir.with_name("copy")
    await asyncio.to_thread(shutil.rmtree, copy, ignore_errors=True)
    await asyncio.to_thread(shutil.copytree, data_dir / "bus", copy / "bus")
    pages: list[export_format.Page] = []
    positions: dict[str, int] = {}
    async with EmbeddedBus(copy / "bus", clock=CLOCK, settings=embedded.Settings(housekeeping_s=3600)) as bus:
        exporter = buses.open_exporter(bus)
        while not (pages and pages[-1].complete):
            pages.append(await exporter.read(positions))
            for batch in pages[-1].batches:
                positions[export_format.format_position_key(batch.topic_id, batch.partition)] = batch.last_offset + 1
    return pages


def build_readers(data_dir: Path) -> dict[str, Reader]:
    """Returns the code that reads the files, by the start of their paths."""
    repositories = GitRepositories(data_dir)
    objects = content_store.DirectoryObjects(data_dir / "artifacts")
    claims = objects.list_claims()
    instance = StateDirectory(data_dir / "deploy" / "instances" / "i-1")
    group = next(instance.path.glob("revisions/*")).name

    def read_git() -> object:
        refs = [repositories.read_ref("web", f"refs/heads/{branch}") for branch in ("main", "topic")]
        return repositories.get_id("web"), [ref is None for ref in refs]

    def read_operator() -> object:
        token = credentials.read_token(credentials.bootstrap(data_dir))
        return credentials.Verifier(data_dir).find_principal(token)

    async def read_artifacts() -> object:
        return [await objects.get(claim.owner, claim.digest) for claim in claims]

    blocking: dict[str, Callable[[], object]] = {
        "git": read_git,
        "credentials": read_operator,
        "kms": lambda: root_key.open_root(data_dir),
        "formats.json": lambda: formats.read(data_dir),
        "identity": lambda: development_issuer.create(data_dir, "local"),
        "deploy": lambda: instance.find_last_install(group),
    }
    readers: dict[str, Reader] = {start: functools.partial(asyncio.to_thread, read) for start, read in blocking.items()}
    return readers | {"bus": functools.partial(read_log, data_dir), "artifacts": read_artifacts}


def list_damages(data_dir: Path) -> Iterator[tuple[str, str, bytes | None]]:
    """Yields (path, description, new content) for one file of each kind. The content None deletes the file."""
    paths = sorted(str(path.relative_to(data_dir)) for path in data_dir.rglob("*") if path.is_file())
    kinds = {re.sub(r"(?<=^handling/).*\.|[0-9a-f-]{8,}|\b[0-9a-f]{2}\b|\d+", "*", path): path for path in paths[::-1]}
    for kind, path in sorted(kinds.items()):
        content = (data_dir / path).read_bytes()
        rng = random.Random(kind)
        if not content or UNCHECKED.fullmatch(path):
            continue
        yield path, "emptied", b""
        if path == LOG:
            yield path, "deleted", None
            yield path, "cut off", content[:-100]
        for _ in range(LOG_FLIPS if path == LOG else 1):
            position = rng.randrange(len(content.rstrip(b"\n")))
            bit = rng.randrange(8)
            while path == LOG and not content[position]:  # most of the log's zeros are free space
                position = rng.randrange(len(content))
            flipped = bytearray(content)
            flipped[position] ^= 1 << bit
            yield path, f"bit {bit} of byte {position}", bytes(flipped)


@contextlib.contextmanager
def damaged(path: Path, content: bytes | None) -> Iterator[None]:
    """Replaces a file during the block. Afterwards restores it, and the files beside it, which a reader may re-create."""
    originals = {file: file.read_bytes() for file in path.parent.iterdir() if file.is_file()}
    path.chmod(0o600)
    if content is None:
        path.unlink()
    else:
        path.write_bytes(content)
    yield
    for file, original in originals.items():
        if not file.exists() or file.read_bytes() != original:
            file.write_bytes(original)


async def check_reader(read: Reader, expected: object, name: str) -> str:
    """Returns what is wrong with the result of `read` while the file `name` is damaged; empty if nothing is."""
    try:
        return "" if await read() == expected else "a wrong answer"
    except errors.SixfoldError as error:
        return "" if name in str(error) else f"an error without the file's name: {error}"
    except Exception as error:
        return f"a crash: {error!r}"


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.integrity
async def test_a_damaged_file_gives_the_right_result_or_a_named_fault(tmp_path: Path) -> None:
    data_dir = tmp_path / "data"
    await use_system(data_dir, tmp_path / "work")
    assert await run_doctor(data_dir) == ""
    readers = build_readers(data_dir)
    expected = {start: await read() for start, read in readers.items()}
    failures = []
    for path, description, content in list(list_damages(data_dir)):
        start = path.partition("/")[0]
        name = Path(path).name
        with damaged(data_dir / path, content):
            if name not in await run_doctor(data_dir):
                failures.append(f"{path}, {description}: doctor does not name it")
            if start in readers and (failure := await check_reader(readers[start], expected[start], name)):
                failures.append(f"{path}, {description}: {failure}")
    assert not failures, "\n".join(failures)
