"""Install: files where the AppSpec says, permissions as it says, and the revision before taken away again."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from tests.cloud.deploy.local_system import write_files
from tests.conftest import missing
from tests.support import users
from tests.support.examples import examples

from sixfold.errors import SixfoldError
from sixfold_functions.deploy import client
from sixfold_functions.deploy.agent import installer
from sixfold_functions.deploy.agent.state_directory import OutsideRootError, StateDirectory, to_safe_name
from sixfold_functions.deploy.revision import appspec, bundle
from sixfold_functions.shared.stores.archive import convert, convert_to_zip, unpack

GROUP = "group-id"


@pytest.fixture
def directory(tmp_path: Path) -> StateDirectory:
    directory = StateDirectory(tmp_path / "instance")
    directory.create()
    return directory


def revision(path: Path, *names: str) -> Path:
    """Each file has its name as its content."""
    return write_files(path, {name: name for name in names})


def spec(files: str = "", extra: str = "") -> appspec.AppSpec:
    text = f"version: 0.0\nos: linux\nfiles:\n{files}{extra}"
    return appspec.parse(text.encode())


ALL = "  - source: /\n    destination: /srv/web\n"


def tree(directory: StateDirectory) -> set[str]:
    return {str(path.relative_to(directory.root)) for path in directory.root.rglob("*")}


def test_files_and_directories_go_where_the_appspec_says(directory: StateDirectory, tmp_path: Path) -> None:
    archive = revision(tmp_path / "r", "a", "sub/b", "conf/web.conf")
    (archive / "link").symlink_to("a")
    installer.install(directory, GROUP, spec(ALL + "  - source: conf/web.conf\n    destination: /etc/web\n"), archive)
    assert tree(directory) == {
        *("srv", "srv/web", "srv/web/a", "srv/web/link", "srv/web/sub", "srv/web/sub/b"),
        *("srv/web/conf", "srv/web/conf/web.conf", "etc", "etc/web", "etc/web/web.conf"),
    }
    assert (directory.root / "srv/web/link").readlink() == Path("a")


def test_empty_directories_are_packed_converted_and_installed(directory: StateDirectory, tmp_path: Path) -> None:
    files = "  - {source: logs, destination: /logs}\n  - {source: var, destination: /var}\n"
    source = write_files(tmp_path / "r", {"appspec.yml": f"version: 0.0\nos: linux\nfiles:\n{files}"})
    (source / "logs").mkdir(0o700)
    (source / "var/cache/.git").mkdir(parents=True)
    bundle.pack(source, tmp_path / "a.tgz")
    convert_to_zip(tmp_path / "a.tgz", tmp_path / "a.zip")
    convert(tmp_path / "a.zip", tmp_path / "b.tgz")
    unpack(tmp_path / "b.tgz", tmp_path / "archive")
    installer.install(directory, GROUP, bundle.inspect(tmp_path / "b.tgz", "appspec.yml").spec, tmp_path / "archive")
    assert tree(directory) == {"logs", "var", "var/cache"}
    assert (directory.root / "logs").stat().st_mode & 0o777 == 0o700


def test_the_next_install_takes_away_what_the_last_one_brought_and_nothing_else(
    directory: StateDirectory, tmp_path: Path
) -> None:
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r1", "old/a", "logs/x", "b"))
    (directory.root / "srv/web/logs/written-by-the-service").write_text("keep")
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r2", "b", "new/c"))
    assert tree(directory) == {
        *("srv", "srv/web", "srv/web/b", "srv/web/new", "srv/web/new/c"),
        *("srv/web/logs", "srv/web/logs/written-by-the-service"),
    }


@contextlib.contextmanager
def mount_tmpfs(mount_point: Path, options: str) -> Iterator[None]:
    mount_point.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", options, "none", mount_point], check=False).returncode:
        missing("only root can mount a file system")
    try:
        yield
    finally:
        subprocess.run(["umount", mount_point], check=True)


@pytest.mark.parametrize(
    ("options", "problem"),
    [("ro", "read-only file system"), ("size=64k", r"lacks \d+ bytes"), ("nr_inodes=8", r"lacks \d+ inodes")],
)
def test_a_file_system_that_cannot_take_the_revision_is_noticed_before_the_last_one_is_removed(
    directory: StateDirectory, tmp_path: Path, options: str, problem: str
) -> None:
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r1", "a"))
    archive = revision(tmp_path / "r2", *map(str, range(40)))
    with mount_tmpfs(directory.root / "mnt", options), pytest.raises(installer.InstallError, match=problem):
        installer.install(directory, GROUP, spec("  - {source: /, destination: /mnt/web}\n"), archive)
    assert tree(directory) == {"mnt", "srv", "srv/web", "srv/web/a"}


def test_the_space_of_the_last_revision_counts_unless_a_process_has_its_files_open(
    directory: StateDirectory, tmp_path: Path
) -> None:
    archive = write_files(tmp_path / "r", {"large": "x" * 700_000})
    installed = directory.root / "srv/web/large"
    with mount_tmpfs(directory.root / "srv", "size=1m"):
        installer.install(directory, GROUP, spec(ALL), archive)
        with installed.open(), pytest.raises(installer.InstallError, match="stop the programs"):
            installer.install(directory, GROUP, spec(ALL), archive)
        assert installed.stat().st_size == 700_000
        installer.install(directory, GROUP, spec(ALL), archive)


@pytest.mark.parametrize("completed_steps", range(7))
def test_a_crash_leaves_no_files(directory: StateDirectory, tmp_path: Path, completed_steps: int) -> None:
    dies = [*[mock.DEFAULT] * completed_steps, KeyboardInterrupt]
    with (
        mock.patch.object(installer, "_execute", wraps=installer._execute, side_effect=dies),
        pytest.raises(KeyboardInterrupt),
    ):
        installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r1", "a", "sub/b", "sub/deep/c"))
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r2", "d"))
    assert tree(directory) == {"srv", "srv/web", "srv/web/d"}


def test_neither_a_long_name_nor_a_link_of_a_hook_blocks_the_next_install(
    directory: StateDirectory, tmp_path: Path
) -> None:
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r1", "logs/x", "a" * 255))
    (directory.root / "srv/web/logs").rename(tmp_path / "outside")
    (directory.root / "srv/web/logs").symlink_to(tmp_path / "outside")
    installer.undo(directory, GROUP)
    assert (tree(directory), (tmp_path / "outside/x").exists()) == (set(), True)


def test_nothing_is_removed_through_a_link_that_has_replaced_a_directory(
    directory: StateDirectory, tmp_path: Path
) -> None:
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r1", "conf/hosts"))
    shutil.rmtree(directory.root / "srv/web/conf")
    (directory.root / "srv/web/conf").symlink_to(revision(directory.root / "etc", "hosts"))
    installer.undo(directory, GROUP)
    assert tree(directory) == {"etc", "etc/hosts"}


def test_a_destination_may_be_a_link_and_the_link_stays(directory: StateDirectory, tmp_path: Path) -> None:
    (directory.root / "disk").mkdir()
    (directory.root / "srv").symlink_to("disk")
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r1", "a"))
    assert (directory.root / "disk/web/a").exists()
    installer.undo(directory, GROUP)
    assert tree(directory) == {"disk", "srv"}


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_file_that_an_interrupted_install_did_not_overwrite_stays(
    directory: StateDirectory, tmp_path: Path, is_killed: bool
) -> None:
    revision(directory.root / "srv/web", "a")
    manifest = directory.cleanup_manifest(GROUP)
    manifests = []

    def interrupt(*_: object) -> None:
        manifests.append(manifest.read_bytes())
        raise KeyboardInterrupt

    with mock.patch.object(installer, "_execute", interrupt), pytest.raises(KeyboardInterrupt):
        installer.install(
            directory, GROUP, spec(ALL, "file_exists_behavior: OVERWRITE\n"), revision(tmp_path / "r", "a", "b")
        )
    if is_killed:
        manifest.write_bytes(manifests[0])
    installer.undo(directory, GROUP)
    assert "srv/web/a" in tree(directory)


@pytest.mark.slow
def test_a_link_of_another_user_leads_only_to_that_users_directories(directory: StateDirectory, tmp_path: Path) -> None:
    if os.geteuid() != 0:
        missing("only root can give a link to another user")
    (directory.root / "etc").mkdir()
    (directory.root / "srv").symlink_to("etc")
    os.lchown(directory.root / "srv", 12345, -1)
    with pytest.raises(installer.InstallError, match="/srv is a link of user 12345"):
        installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r", "a"))
    os.chown(directory.root / "etc", 12345, -1)
    installer.install(directory, GROUP, spec(ALL), tmp_path / "r")
    assert "etc/web/a" in tree(directory)


def test_a_read_only_directory_does_not_block_the_next_install(user: str) -> None:
    def install_twice() -> str:
        with tempfile.TemporaryDirectory() as name:
            (directory := StateDirectory(Path(name, "instance"))).create()
            closed = spec(ALL, "permissions:\n  - {object: /srv, mode: 555}\n")
            for revision_name in "ab":
                installer.install(directory, GROUP, closed, revision(Path(name, revision_name), revision_name))
            return max(tree(directory))

    assert users.run_as(user, install_twice) == "srv/web/b"


@pytest.mark.parametrize(
    ("behavior", "content", "after_next"), [("OVERWRITE", "a", None), ("RETAIN", "somebody's", "somebody's")]
)
def test_a_file_that_exists_already_is_rejected_overwritten_or_retained(
    directory: StateDirectory, tmp_path: Path, behavior: str, content: str, after_next: str | None
) -> None:
    path = write_files(directory.root / "srv/web", {"a": "somebody's"}) / "a"
    archive = revision(tmp_path / "r1", "a")
    with pytest.raises(installer.InstallError, match="/srv/web/a exists on the instance"):
        installer.install(directory, GROUP, spec(ALL, "file_exists_behavior: DISALLOW\n"), archive)
    assert path.read_text() == "somebody's"
    installer.install(directory, GROUP, spec(ALL, f"file_exists_behavior: {behavior}\n"), archive)
    assert path.read_text() == content
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r2", "b"))
    assert (path.read_text() if path.exists() else None) == after_next


CLASHES = [
    (ALL + "  - source: b/a\n    destination: /srv/web\n", "`files` maps two sources to /srv/web/a"),
    (ALL + "  - source: b/a\n    destination: /srv/web/a\n", "/srv/web/a would be a file and a directory"),
    ("  - {source: b/a, destination: /srv/a}\n  - {source: a, destination: /srv}\n", "/srv/a would be a file and a"),
    (ALL + "permissions:\n  - {object: /srv/web/a, pattern: x}\n", "/srv/web/a is a file; its permissions cannot"),
    (
        ALL + "permissions:\n  - object: /srv/web/a\n    mode: 600\n  - object: /srv/web/a\n    mode: 644\n",
        r"appspec.yml:9: permissions of /srv/web/a are set twice \(first on l",
    ),
]


@pytest.mark.parametrize(("files", "message"), CLASHES)
def test_an_impossible_appspec_is_rejected_by_the_system_and_changes_no_instance(
    directory: StateDirectory, tmp_path: Path, files: str, message: str
) -> None:
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r1", "old"))
    archive = revision(tmp_path / "r2", "a", "b/a")
    with pytest.raises(SixfoldError, match=message):
        installer.install(directory, GROUP, spec(files), archive)
    assert tree(directory) == {"srv", "srv/web", "srv/web/old"}
    write_files(archive, {"appspec.yml": f"version: 0.0\nos: linux\nfiles:\n{files}"})
    bundle.pack(archive, tmp_path / "a.tgz")
    with pytest.raises(SixfoldError, match=message):
        bundle.inspect(tmp_path / "a.tgz", "appspec.yml")


PATHS = st.lists(st.sampled_from("ab"), min_size=1, max_size=3).map("/".join)
TREES = st.dictionaries(PATHS, st.sampled_from(["file", "directory", "a", "b", "."]), max_size=3)
"""By path: its type, or the target of a link."""


def create_tree(top: Path, entries: dict[str, str]) -> Path:
    """Creates those of the entries for which there is room."""
    top.mkdir(parents=True, exist_ok=True)
    for name, entry in entries.items():
        with contextlib.suppress(OSError):
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            if entry == "file":
                (top / name).touch()
            elif entry == "directory":
                (top / name).mkdir()
            else:
                (top / name).symlink_to(entry)
    return top


@pytest.mark.slow
@examples(20)
@example({"a": "file"}, {"b": "file"}, {"a": "file", "b": "file"}, "DISALLOW")
@example({"a/a": "file"}, {"a/b": "file"}, {"a": "file"}, "OVERWRITE")
@example({"a": "b"}, {"b/a": "file"}, {"a/a": "file"}, "DISALLOW")
@example({"a/a": "file"}, {"b": "a"}, {"b/a": "file"}, "DISALLOW")
@given(TREES, TREES, TREES, st.sampled_from(["DISALLOW", "OVERWRITE", "RETAIN"]))
def test_an_install_does_what_it_does_after_the_removal_or_changes_nothing(
    old: dict[str, str], by_hand: dict[str, str], new: dict[str, str], behavior: str
) -> None:
    outcomes = []
    for is_removed_first in (True, False):
        with tempfile.TemporaryDirectory() as scratch:
            (directory := StateDirectory(Path(scratch, "instance"))).create()
            installer.install(directory, GROUP, spec(ALL), create_tree(Path(scratch, "old"), old))
            create_tree(directory.root / "srv/web", by_hand)
            if is_removed_first:
                installer.undo(directory, GROUP)
            before = tree(directory)
            new_spec = spec(ALL, f"file_exists_behavior: {behavior}\n")
            try:
                installer.install(directory, GROUP, new_spec, create_tree(Path(scratch, "new"), new))
                outcomes.append(sorted(tree(directory)))
            except installer.InstallError as error:
                outcomes.append([str(error)])
                assert tree(directory) == before
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("  - {source: absent, destination: /srv}\n", "a script has removed the source 'absent'"),
        ("  - {source: pipe, destination: /srv}\n", "pipe in the revision has an unsupported type"),
        ("  - {source: a, destination: /srv}\npermissions: [{object: /srv/a, owner: root}]", "only root may give"),
        ("  - {source: a, destination: /closed}\n", "may not write to .*/closed; run the agent as root"),
    ],
)
def test_what_the_agent_cannot_copy_leaves_the_last_revision_installed(text: str, message: str) -> None:
    if os.geteuid() != 0:
        missing("only root can create a directory of another user")

    def install_twice() -> str:
        directory.create()
        installer.install(directory, GROUP, spec(ALL), revision(Path(scratch, "r1"), "old"))
        os.mkfifo(revision(Path(scratch, "r2"), "a") / "pipe")
        with pytest.raises(installer.InstallError, match=message):
            installer.install(directory, GROUP, spec(text), Path(scratch, "r2"))
        return max(tree(directory))

    with tempfile.TemporaryDirectory() as scratch:
        directory = StateDirectory(Path(scratch, "instance"), Path(scratch, "root"))
        directory.root.mkdir()
        users.chown_tree(Path(scratch), "nobody")
        (directory.root / "closed").mkdir()
        assert users.run_as("nobody", install_twice) == "srv/web/old"


@pytest.mark.parametrize(
    ("setting", "setfacl", "message"),
    [
        ("owner: absent", None, "this instance has no user 'absent'"),
        ("group: absent", None, "this instance has no group 'absent'"),
        ("acls: ['u:54321:r', 'u::r', 'd:g:absent:r']", "setfacl", "this instance has no group 'absent'"),
        ("acls: ['u:root:r']", None, "`acls` need setfacl"),
    ],
)
def test_permissions_that_the_instance_cannot_set_leave_the_last_revision_installed(
    directory: StateDirectory, tmp_path: Path, setting: str, setfacl: str | None, message: str
) -> None:
    installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r1", "old"))
    new_spec = spec(ALL, f"permissions:\n  - object: /srv/web\n    {setting}\n")
    with (
        mock.patch.object(shutil, "which", return_value=setfacl),
        pytest.raises(installer.InstallError, match=f"appspec.yml:7: {message}"),
    ):
        installer.install(directory, GROUP, new_spec, revision(tmp_path / "r2", "new"))
    assert tree(directory) == {"srv", "srv/web", "srv/web/old"}


PERMISSIONS = """permissions:
  - object: /srv/web
    pattern: "*.sh"
    except: [private.sh]
    type: [file]
    mode: 0750
  - object: /srv/web
    type: [directory]
    mode: 0700
  - object: /srv/web/private.sh
    mode: 600
"""


def test_permissions_fall_on_what_they_name(directory: StateDirectory, tmp_path: Path) -> None:
    """Patterns are of one level, exceptions are left out, types are told apart, and modes are octal as written."""
    archive = revision(tmp_path / "r", "a.sh", "private.sh", "sub/b.sh", "c.txt")
    installer.install(directory, GROUP, spec(ALL, PERMISSIONS), archive)
    modes = {name: (directory.root / "srv/web" / name).stat().st_mode & 0o777 for name in ("a.sh", "private.sh", "sub")}
    assert modes == {"a.sh": 0o750, "private.sh": 0o600, "sub": 0o700}
    assert (directory.root / "srv/web/sub/b.sh").stat().st_mode & 0o777 == 0o755, "as in the revision"


def test_a_link_on_the_instance_that_leads_out_of_its_root_is_not_followed(
    directory: StateDirectory, tmp_path: Path
) -> None:
    (tmp_path / "outside").mkdir()
    (directory.root / "srv").symlink_to(tmp_path / "outside")
    with pytest.raises(OutsideRootError, match="leads out of the instance's root"):
        installer.install(directory, GROUP, spec(ALL), revision(tmp_path / "r", "a"))
    assert list((tmp_path / "outside").iterdir()) == []


def test_permissions_do_not_fall_on_what_a_link_on_the_instance_leads_to(
    directory: StateDirectory, tmp_path: Path
) -> None:
    outside = tmp_path / "outside"
    outside.touch(0o600)
    (directory.root / "srv/web").mkdir(parents=True)
    (directory.root / "srv/web/a").symlink_to(outside)
    retaining_spec = spec(ALL, "file_exists_behavior: RETAIN\npermissions:\n  - {object: /srv/web/a, mode: 0777}\n")
    installer.install(directory, GROUP, retaining_spec, revision(tmp_path / "r1", "a"))
    assert outside.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("name", ["../x", "a/b", ".", "", "a" * 101, "ä"])
def test_a_deployment_id_never_becomes_another_path(name: str) -> None:
    assert len(to_safe_name(name)) == 64
    assert "/" not in to_safe_name(name)


def test_a_pattern_of_many_stars_costs_no_more_than_its_length(directory: StateDirectory, tmp_path: Path) -> None:
    name = "a" * 80
    permissions = f"permissions:\n  - object: /srv/web\n    pattern: '{'*a' * 6}b'\n    mode: 600\n"
    archive = revision(tmp_path / "r", name)
    start_s = time.process_time()
    plan = installer.build_plan(spec(ALL, permissions), archive, directory.root)
    assert time.process_time() - start_s < 1
    assert not any(isinstance(instruction, installer.Chmod) for instruction in plan.instructions)


@pytest.mark.parametrize(
    ("pattern", "expected_names"),
    [
        *(("*", {"a.sh", "b?c"}), ("*.sh", {"a.sh"}), ("d/*", {"d/a.sh"}), ("b?c", {"b?c"}), ("?.sh", set())),
        *(("d*", set()), ("**/*.sh", {"a.sh", "d/a.sh", "d/e/a.sh"}), ("d/**", {"d/a.sh", "d/e/a.sh"})),
        ("a.sh/**", set()),
    ],
)
def test_a_star_stays_within_a_directory_and_two_cross_all_levels(
    directory: StateDirectory, tmp_path: Path, pattern: str, expected_names: set[str]
) -> None:
    permissions = f"permissions:\n  - object: /srv/web\n    pattern: '{pattern}'\n    type: [file]\n    mode: 600\n"
    plan = installer.build_plan(
        spec(ALL, permissions), revision(tmp_path / "r", "a.sh", "b?c", "d/a.sh", "d/e/a.sh"), directory.root
    )
    assert {instruction.path for instruction in plan.instructions if isinstance(instruction, installer.Chmod)} == {
        f"{directory.root}/srv/web/{name}" for name in expected_names
    }


def list_warnings(archive: Path, permissions: str) -> list[str]:
    """Returns the warnings of a deployment, which `lint` must give too."""
    text = f"version: 0.0\nos: linux\nfiles:\n{ALL}{permissions}"
    bundle.pack(write_files(archive, {"appspec.yml": text}), archive.with_suffix(".tgz"))
    warnings = list(bundle.inspect(archive.with_suffix(".tgz"), "appspec.yml").warnings)
    assert client.lint_appspec(text.encode(), "appspec.yml", archive) == warnings
    return warnings


@pytest.mark.parametrize(
    "pattern",
    [
        *("conf", "conf/", "./conf", "conf/*", "conf/**", "c*", "/srv/web/conf/", "conf/prod/secret.env"),
        *("./conf//prod/secret.env", "/srv/web/conf/prod/secret.env", "**/*.env", "conf/**/prod"),
    ],
)
def test_an_except_protects_a_file_however_its_path_is_written(
    directory: StateDirectory, tmp_path: Path, pattern: str
) -> None:
    archive = revision(tmp_path / "r", "conf/prod/secret.env", "static/conf")
    (archive / "conf/prod/secret.env").chmod(0o600)
    permissions = f"permissions: [{{object: /srv/web/, except: ['{pattern}'], mode: 644, type: [file]}}]"
    installer.install(directory, GROUP, spec(ALL, permissions), archive)
    assert (directory.root / "srv/web/conf/prod/secret.env").stat().st_mode & 0o777 == 0o600
    assert (directory.root / "srv/web/static/conf").stat().st_mode & 0o777 == 0o644
    assert list_warnings(archive, permissions) == []


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("object: /srv/web\n    except:\n    - conf\n    - '*.env'", "10: permissions: the `except` '*.env' matches"),
        ("object: /srv/web\n    except: [/conf]", "8: permissions: the `except` '/conf' matches nothing"),
        ("object: /srv/wbe", "7: permissions: /srv/wbe matches nothing"),
        ("object: /srv/web\n    pattern: '*.env'", "7: permissions: /srv/web matches nothing"),
        ("object: /srv/web/conf\n    type: [directory]", "7: permissions: /srv/web/conf matches nothing"),
    ],
)
def test_a_rule_that_matches_nothing_is_reported_with_its_line(tmp_path: Path, rule: str, expected: str) -> None:
    [warning] = list_warnings(revision(tmp_path / "r", "conf/a.env"), f"permissions:\n  - {rule}\n")
    assert warning.startswith(f"appspec.yml:{expected}")


@pytest.mark.parametrize("sources", [("private", "public"), ("public", "private")])
def test_a_directory_with_two_sources_is_as_private_as_each(
    directory: StateDirectory, tmp_path: Path, sources: tuple[str, str]
) -> None:
    archive = revision(tmp_path / "r", "private/a", "public/b")
    (archive / "private").chmod(0o700)
    files = "".join(f"  - {{source: {source}, destination: /web}}\n" for source in sources)
    installer.install(directory, GROUP, spec(files), archive)
    assert (directory.root / "web").stat().st_mode & 0o777 == 0o700


INSTALLS = st.tuples(
    st.sampled_from(["blue", "green", "main"]), st.sets(st.sampled_from(["a", "d/b", "d/e/c", "d/e/"]))
)


@examples(40)
@example([("green", {"a"}), ("main", {"a"}), ("green", set()), ("main", set())])
@example([("green", {"a"}), ("main", {"a"}), ("main", set())])
@example([("green", {"d/e/"}), ("main", {"d/e/"}), ("green", set()), ("main", set())])
@given(st.lists(INSTALLS, max_size=6))
def test_a_group_deletes_only_what_it_still_owns(installs: list[tuple[str, set[str]]]) -> None:
    """A file belongs to the group that installed it last. A name that ends with a slash is an empty directory."""
    owners: dict[str, str] = {}
    directories: dict[str, set[str]] = {}
    with tempfile.TemporaryDirectory() as scratch:
        (directory := StateDirectory(Path(scratch, "instance"))).create()
        for number, (group, names) in enumerate(installs):
            archive = create_tree(
                Path(scratch, str(number)), {name: "directory" if name.endswith("/") else "file" for name in names}
            )
            installer.install(directory, group, spec(ALL, "file_exists_behavior: OVERWRITE\n"), archive)
            owners = {name: owner for name, owner in owners.items() if owner != group}
            owners |= {name: group for name in names if not name.endswith("/")}
            directories[group] = {str(parent) for name in names for parent in Path("srv/web", f"{name}x").parents}
            expected = {f"srv/web/{name}" for name in owners}.union(*directories.values(), {"srv", "srv/web"})
            assert tree(directory) == expected - {"."}


@pytest.mark.parametrize(("group", "stays"), [("green", True), ("main", False)])
def test_a_file_in_two_manifests_of_an_older_agent_belongs_to_the_later_group(
    directory: StateDirectory, tmp_path: Path, group: str, stays: bool
) -> None:
    overwriting = spec(ALL, "file_exists_behavior: OVERWRITE\n")
    installer.install(directory, "green", overwriting, revision(tmp_path / "r", "a"))
    os.utime(directory.plan("green"), (1, 1))
    manifest = directory.cleanup_manifest("green").read_bytes()
    installer.install(directory, "main", overwriting, tmp_path / "r")
    directory.cleanup_manifest("green").write_bytes(manifest)
    installer.undo(directory, group)
    assert ("srv/web/a" in tree(directory)) == stays


def test_permissions_reach_a_directory_that_has_stayed_for_the_files_of_its_service(
    directory: StateDirectory, tmp_path: Path
) -> None:
    (directory.root / "srv").mkdir(0o755)
    archive = revision(tmp_path / "r", "conf/a")
    installer.install(directory, GROUP, spec(ALL), archive)
    (directory.root / "srv/web/conf/written-by-the-service").touch()
    installer.install(directory, GROUP, spec(ALL), archive)
    installer.install(directory, GROUP, spec(ALL, "permissions: [{object: /, type: [directory], mode: 700}]"), archive)
    modes = [(directory.root / name).stat().st_mode & 0o777 for name in ("srv", "srv/web", "srv/web/conf")]
    assert modes == [0o755, 0o700, 0o700]
