"""Dependencies are locked once and installed for each version, by the real installer from local wheels."""

from __future__ import annotations

import asyncio
import functools
import http.server
import io
import shutil
import tarfile
import threading
from collections.abc import Mapping
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.conftest import missing
from tests.support.projects import LOCAL_INDEX, build_wheel, store_version, write_files
from tests.support.shifted_clock import ShiftedClock

from sixfold.concurrency import commands
from sixfold.process import Process
from sixfold_functions.serverless import catalog
from sixfold_functions.serverless.build import installation, package_index, requirements
from sixfold_functions.serverless.build.errors import BuildError
from sixfold_functions.serverless.build.objects import build_owner
from sixfold_functions.serverless.build.uv_commands import Lock
from sixfold_functions.serverless.capability import capability
from sixfold_functions.serverless.launch import open_launch
from sixfold_functions.serverless.model import Version
from sixfold_functions.shared.programs import sandbox
from sixfold_functions.shared.stores import content_store, garbage_collection

OLD = build_wheel("greeting", "1.0")
NEW = build_wheel("greeting", "2.0")
PYPROJECT = """
[project]
name = "shop"
version = "1"
dependencies = ["greeting", "sixfold @ {root:uri}/vendor/sixfold-0.1.0-py3-none-any.whl"]
[tool.uv]
no-index = true
find-links = ["wheels"]
"""
LOCK_FILES = {
    "uv.lock": '[[package]]\nname = "greeting"\nversion = "1.0"\nwheels = [{url = "", hash = "sha256:HASH"}]',
    "poetry.lock": '[[package]]\nname = "greeting"\nversion = "1.0"\nfiles = [{file = "", hash = "sha256:HASH"}]',
    "pylock.toml": '[[packages]]\nname = "greeting"\nversion = "1.0"\nwheels = [{hashes = {sha256 = "HASH"}}]',
}


async def lock(process: Process, files: Mapping[str, str | bytes], live: Version | None = None) -> Version:
    version, _ = await installation.lock_dependencies(process, await store_version(process, files), live)
    return version


async def list_pins(process: Process, version: Version) -> list[tuple[str, str]]:
    return list((await installation.read_lock(process, version)).pins)


async def run(process: Process, version: Version, source: str) -> str:
    """Runs Python code where the version's functions run, and returns its output."""
    installed = await installation.install(process, version)
    async with open_launch(process, version, installed, is_temporary=True) as launch:
        command = (*launch.command, "-c", source)
        outcome = await commands.run(command, directory=launch.directory, environment=launch.environment, timeout_s=100)
    assert outcome.exit_code == 0, outcome.output
    return outcome.output


def list_installed(process: Process, kind: str = "") -> list[Path]:
    return sorted((process.data_dir / installation.DIRECTORY).glob(f"{kind}*"))


async def test_code_sees_only_the_core_and_the_extras_that_it_names(process: Process) -> None:
    names = ("sixfold", "msgspec", "app", "helper", "cryptography", "boto3", "pytest")
    source = f"import importlib.util as util; print(*filter(util.find_spec, {names}))"
    plain = await lock(process, {"src/helper.py": ""})
    assert plain.code.lock_digest == ""
    output = await run(
        process, plain, f"{source}; from sixfold.machine import extras; print(extras.install_command('otel'))"
    )
    assert output.startswith("sixfold msgspec app helper\nadd sixfold[otel] to the requirements")
    extended = await lock(process, {"requirements.txt": "sixfold[gateway]>=0.1"})
    assert await run(process, extended, source) == "sixfold msgspec app cryptography"
    handler = await store_version(process, {"requirements.txt": "ignored"}, runtime="python3.11")
    assert await run(process, handler, source) == "sixfold msgspec boto3"


async def test_a_package_finds_its_own_metadata(process: Process) -> None:
    version = await lock(process, {"pyproject.toml": '[project]\nname = "My-Shop"\nversion = "1.2"', "src/shop.py": ""})
    assert await run(process, version, "from importlib import metadata; print(metadata.version('my_shop'))") == "1.2"


async def test_packages_are_compiled_shared_and_can_replace_those_of_the_core(process: Process) -> None:
    files: dict[str, str | bytes] = {
        **build_wheel("greeting", "1.0", ["cronsim", "sixfold"], {"more.pth": "more", "more/nested.py": ""}),
        **build_wheel("cronsim", "99.0"),
        "requirements.txt": f"{LOCAL_INDEX}-r more/base.txt  # a comment\nwindows-only; os_name == 'nt'",
        "more/base.txt": "-r ../requirements.txt\ngreeting",
    }
    first = await lock(process, files)
    second = await lock(process, {**files, "app.py": "changed = True"})
    assert await list_pins(process, first) == [("cronsim", "99.0"), ("greeting", "1.0")]
    assert all((await installation.read_lock(process, first)).pins.values()), "each package has a hash"
    await asyncio.gather(*(installation.install(process, version) for version in (first, first, second)))
    source = "import app, cronsim, nested, os; print(cronsim.VERSION, *(os.path.exists(m.__spec__.cached) for m in (app, nested)))"
    assert await run(process, second, source) == "99.0 True True"
    assert len(list_installed(process, "packages")) == 1
    assert list_installed(process, ".") == []


async def test_a_release_keeps_the_live_versions_and_a_reinstall_gives_the_same(
    process: Process, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = write_files(tmp_path / "index", OLD) / "wheels"
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    monkeypatch.delenv("PIP_FIND_LINKS", raising=False)
    write_files(tmp_path, {"pip.conf": f"[global]\nno-index = true\nfind-links = {index}"})
    live = await lock(process, {"requirements.txt": "greeting"})
    write_files(index.parent, NEW)
    assert (await lock(process, {"requirements.txt": "greeting>=1"}, live)).code.lock_digest == live.code.lock_digest
    assert await list_pins(process, await lock(process, {"requirements.txt": "greeting>1"}, live)) == [
        ("greeting", "2.0")
    ]
    assert await run(process, live, "import greeting; print(greeting.VERSION)") == "1.0"

    shutil.rmtree(process.data_dir / installation.DIRECTORY)
    write_files(index.parent, build_wheel("greeting", "1.0", files={"other.py": ""}))
    with pytest.raises(BuildError, match="Hash mismatch"):
        await installation.install(process, live)
    assert list_installed(process, "packages") == []


@pytest.mark.parametrize("name", [*LOCK_FILES, "requirements.txt"])
async def test_the_versions_and_hashes_of_a_lock_file_are_used(process: Process, name: str) -> None:
    text = LOCK_FILES.get(name, f"{LOCAL_INDEX}greeting==1.0 \\\n  --hash=sha256:HASH")
    files: dict[str, str | bytes] = {**OLD, **NEW, "pyproject.toml": PYPROJECT}
    version = await lock(process, {**files, name: text.replace("HASH", "0" * 64)})
    assert (await installation.read_lock(process, version)).lines == (f"greeting==1.0 --hash=sha256:{'0' * 64}",)


async def test_the_hash_of_a_url_is_used(process: Process, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("UV_OFFLINE")
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    [path] = OLD
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(write_files(tmp_path / "www", OLD)))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            line = f"greeting @ http://127.0.0.1:{server.server_port}/{path} --hash=sha256:{'0' * 64}"
            version = await lock(process, {"requirements.txt": f"--no-index\n{line}"})
            with pytest.raises(BuildError, match="Hash mismatch"):
                await installation.install(process, version)
        finally:
            server.shutdown()


async def test_a_lock_that_an_upgraded_sixfold_cannot_use_is_rejected(process: Process) -> None:
    version = await store_version(process, {})
    digest = await content_store.get_store(process.data_dir).put(
        build_owner(version.application_id), Lock(lines=("msgspec==0.1",)).encode()
    )
    with pytest.raises(BuildError, match=r"has msgspec 0.1, but sixfold now requires msgspec>=.*; release"):
        await installation.install(process, replace(version, code=replace(version.code, lock_digest=digest)))


async def test_a_conflict_says_what_is_required(process: Process) -> None:
    files = {**build_wheel("msgspec", "0.1"), **build_wheel("greeting", "1.0", ["msgspec<0.2"])}
    with pytest.raises(BuildError, match=r"greeting.* depends? on msgspec<0.2.*where sixfold requires msgspec>="):
        await lock(process, {**files, "requirements.txt": f"{LOCAL_INDEX}greeting"})
    with pytest.raises(BuildError, match=r"needs greeting 2.0, which uv.lock lacks; update"):
        await lock(process, {**NEW, "pyproject.toml": PYPROJECT, "uv.lock": LOCK_FILES["uv.lock"]})


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"requirements.txt": "a\n# b\nc==== 1 2"}, "requirements.txt:3: expected a requirement"),
        ({"requirements.txt": "-r ../outside.txt"}, "expected the file ../outside.txt in the project"),
        ({"requirements.txt": "-e ./libs/a"}, "requirements.txt:1: a directory or an absolute path"),
        ({"requirements.txt": "a @ file:///a.whl"}, "a directory or an absolute path"),
        ({"requirements.txt": "sixfold>=99"}, "that the running Sixfold"),
        ({"requirements.txt": ".[web]", "pyproject.toml": PYPROJECT}, "no optional dependencies named 'web'"),
        ({"pyproject.toml": "[project"}, "not valid TOML"),
        ({"pyproject.toml": "[project]\ndependencies = 1"}, r"\$.project.dependencies"),
        ({"pyproject.toml": "[project]\nrequires-python = '<3'"}, "requires Python <3"),
        ({"pyproject.toml": "[project]\ndynamic = ['dependencies']"}, "does not read dynamic dependencies"),
        ({"pyproject.toml": "[tool.poetry.dependencies]\na = '^1'"}, "poetry export"),
        ({"pyproject.toml": f"{PYPROJECT}sources.a.git = 'b'"}, "uv export"),
        ({"Pipfile": ""}, "pipenv requirements"),
        ({"setup.py": "setup(install_requires=['a'])"}, "install_requires in setup.py"),
    ],
)
def test_requirements_that_cannot_be_used_are_rejected(tmp_path: Path, files: dict[str, str], message: str) -> None:
    write_files(tmp_path, {"outside.txt": ""})
    with pytest.raises(BuildError, match=message):
        requirements.read(write_files(tmp_path / "shop", files))


def test_files_that_are_not_used_are_named(tmp_path: Path) -> None:
    files = {
        "requirements.txt": "a\n./vendor/sixfold-0.1.0-py3-none-any.whl[otel]",
        "pyproject.toml": "",
        "uv.lock": "",
    }
    declared = requirements.read(write_files(tmp_path, files))
    assert (declared.lines, declared.extras) == (["a"], {"otel"})
    assert declared.source == "requirements.txt; not used: pyproject.toml, uv.lock"


def test_the_installer_gets_the_index_of_pip_and_no_other_secret() -> None:
    environ = {"PIP_CONFIG_FILE": "/dev/null", "PIP_INDEX_URL": "https://a.test", "https_proxy": "b", "TOKEN": "c"}
    settings = package_index.read_settings(environ, [])
    assert settings.options == ["--index-url https://a.test"]
    assert settings.variables.keys() & environ == {"https_proxy"}
    assert package_index.read_settings(environ, ["-i https://d.test"]).options == ["-i https://d.test"]


async def test_the_build_of_a_package_cannot_read_the_data_directory(process: Process) -> None:
    if reason := sandbox.unavailable_reason():
        missing(reason)
    [(path, wheel)] = OLD.items()
    secret = write_files(process.data_dir, {"secret": ""}) / "secret"
    backend = (
        "import os, pathlib\n"
        "def build_wheel(directory, config_settings=None, metadata_directory=None):\n"
        f"    assert not os.path.exists({str(secret)!r})\n"
        f"    pathlib.Path(directory, {Path(path).name!r}).write_bytes({wheel!r})\n"
        f"    return {Path(path).name!r}\n"
    )
    build_system = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']"
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as sdist:
        for name, text in {"backend.py": backend, "pyproject.toml": build_system}.items():
            member = tarfile.TarInfo(f"greeting-1.0/{name}")
            member.size = len(text)
            sdist.addfile(member, io.BytesIO(text.encode()))
    files: dict[str, str | bytes] = {
        "vendor/greeting-1.0.tar.gz": buffer.getvalue(),
        "requirements.txt": "./vendor/greeting-1.0.tar.gz",
    }
    assert await run(process, await lock(process, files), "import greeting; print(greeting.VERSION)") == "1.0"


async def test_only_what_no_version_needs_is_collected_after_a_day(process: Process) -> None:
    live = await lock(process, {**OLD, "requirements.txt": f"{LOCAL_INDEX}greeting"})
    await installation.install(process, live)
    directories = list_installed(process)
    digests = {live.code.digest, live.code.lock_digest}
    await installation.install(process, await lock(process, {**NEW, "requirements.txt": f"{LOCAL_INDEX}greeting"}))
    await catalog.STORE.write(process, catalog.VERSIONS.put("shop/1", live))
    report = await garbage_collection.collect(process, [capability])
    assert (report.objects, report.directories) == ({}, 0)

    assert isinstance(process.clock, ShiftedClock)
    process.clock.ahead_s = 25 * 3600
    await garbage_collection.collect(process, [capability])
    assert list_installed(process) == directories
    assert {claim.digest for claim in content_store.get_store(process.data_dir).list_claims()} == digests
