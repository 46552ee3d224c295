"""Install: files where the AppSpec says, permissions as it says, and the revision before taken away again."""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from unittest import mock

import pytest
from tests.functions.deploy.local_system import written
from tests.support import users

from sixfold_functions.deploy.agent import installer
from sixfold_functions.deploy.agent.state_folder import Folder, OutsideRootError, safe_name
from sixfold_functions.deploy.revision import appspec

GROUP = "group-id"


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    folder = Folder(tmp_path / "instance")
    folder.make()
    return folder


def revision(path: Path, *names: str) -> Path:
    """Each file has its name as its content."""
    return written(path, {name: name for name in names})


def spec(files: str = "", more: str = "") -> appspec.AppSpec:
    text = f"version: 0.0\nos: linux\nfiles:\n{files}{more}"
    return appspec.parse(text.encode())


ALL = "  - source: /\n    destination: /srv/web\n"


def tree(folder: Folder) -> set[str]:
    return {str(path.relative_to(folder.root)) for path in folder.root.rglob("*")}


def test_files_and_folders_go_where_the_appspec_says(folder: Folder, tmp_path: Path) -> None:
    archive = revision(tmp_path / "r", "a", "sub/b", "conf/web.conf")
    (archive / "link").symlink_to("a")
    installer.install(folder, GROUP, spec(ALL + "  - source: conf/web.conf\n    destination: /etc/web\n"), archive)
    assert tree(folder) == {
        *("srv", "srv/web", "srv/web/a", "srv/web/link", "srv/web/sub", "srv/web/sub/b"),
        *("srv/web/conf", "srv/web/conf/web.conf", "etc", "etc/web", "etc/web/web.conf"),
    }
    assert (folder.root / "srv/web/link").readlink() == Path("a")


def test_the_next_install_takes_away_what_the_last_one_brought_and_nothing_else(folder: Folder, tmp_path: Path) -> None:
    installer.install(folder, GROUP, spec(ALL), revision(tmp_path / "r1", "old/a", "logs/x", "b"))
    (folder.root / "srv/web/logs/written-by-the-service").write_text("keep")
    installer.install(folder, GROUP, spec(ALL), revision(tmp_path / "r2", "b", "new/c"))
    assert tree(folder) == {
        *("srv", "srv/web", "srv/web/b", "srv/web/new", "srv/web/new/c"),
        *("srv/web/logs", "srv/web/logs/written-by-the-service"),
    }


@pytest.mark.parametrize("made", range(7))
def test_a_crash_leaves_no_files(folder: Folder, tmp_path: Path, made: int) -> None:
    dies = [*[mock.DEFAULT] * made, KeyboardInterrupt]
    with (
        mock.patch.object(installer, "_carry_out", wraps=installer._carry_out, side_effect=dies),
        pytest.raises(KeyboardInterrupt),
    ):
        installer.install(folder, GROUP, spec(ALL), revision(tmp_path / "r1", "a", "sub/b", "sub/deep/c"))
    installer.install(folder, GROUP, spec(ALL), revision(tmp_path / "r2", "d"))
    assert tree(folder) == {"srv", "srv/web", "srv/web/d"}


def test_neither_a_long_name_nor_a_link_of_a_hook_blocks_the_next_install(folder: Folder, tmp_path: Path) -> None:
    installer.install(folder, GROUP, spec(ALL), revision(tmp_path / "r1", "logs/x", "a" * 255))
    (folder.root / "srv/web/logs").rename(tmp_path / "outside")
    (folder.root / "srv/web/logs").symlink_to(tmp_path / "outside")
    installer.undo(folder, GROUP)
    assert (tree(folder), (tmp_path / "outside/x").exists()) == (set(), True)


def test_a_read_only_folder_does_not_block_the_next_install(user: str) -> None:
    def twice() -> str:
        with tempfile.TemporaryDirectory() as name:
            (folder := Folder(Path(name, "instance"))).make()
            closed = spec(ALL, "permissions:\n  - {object: /srv, mode: 555}\n")
            for each in "ab":
                installer.install(folder, GROUP, closed, revision(Path(name, each), each))
            return max(tree(folder))

    assert users.run_as(user, twice) == "srv/web/b"


def test_a_torn_last_line_of_the_manifest_is_not_followed(folder: Folder) -> None:
    written(folder.root / "srv", {"web": "somebody's", "old": "ours"})
    folder.cleanup(GROUP).write_text("/srv/old\n/srv/web")
    installer.undo(folder, GROUP)
    assert tree(folder) == {"srv", "srv/web"}


@pytest.mark.parametrize(
    ("behaviour", "content", "after_next"), [("OVERWRITE", "a", None), ("RETAIN", "somebody's", "somebody's")]
)
def test_a_file_that_exists_already_is_refused_overwritten_or_retained(
    folder: Folder, tmp_path: Path, behaviour: str, content: str, after_next: str | None
) -> None:
    place = written(folder.root / "srv/web", {"a": "somebody's"}) / "a"
    archive = revision(tmp_path / "r1", "a")
    with pytest.raises(installer.InstallError, match="/srv/web/a exists on the instance"):
        installer.install(folder, GROUP, spec(ALL, "file_exists_behavior: DISALLOW\n"), archive)
    assert place.read_text() == "somebody's"
    installer.install(folder, GROUP, spec(ALL, f"file_exists_behavior: {behaviour}\n"), archive)
    assert place.read_text() == content
    installer.install(folder, GROUP, spec(ALL), revision(tmp_path / "r2", "b"))
    assert (place.read_text() if place.exists() else None) == after_next


CLASHES = [
    (ALL + "  - source: a\n    destination: /srv/web\n", "`files` maps two sources to /srv/web/a"),
    (ALL + "  - source: b/a\n    destination: /srv/web/a\n", "/srv/web/a would be a file and a folder"),
    (
        ALL + "permissions:\n  - object: /srv/web/a\n    mode: 600\n  - object: /srv/web/a\n    mode: 644\n",
        r"appspec.yml:9: permissions of /srv/web/a are set twice \(first on l",
    ),
]


@pytest.mark.parametrize(("files", "said"), CLASHES)
def test_an_impossible_appspec_changes_nothing(folder: Folder, tmp_path: Path, files: str, said: str) -> None:
    with pytest.raises(installer.InstallError, match=said):
        installer.install(folder, GROUP, spec(files), revision(tmp_path / "r", "a", "b/a"))
    assert tree(folder) == set()


def test_an_unknown_owner_is_a_clear_error(folder: Folder, tmp_path: Path) -> None:
    owner = "permissions:\n  - object: /srv/web\n    owner: nobody-of-this-name\n"
    with pytest.raises(installer.InstallError, match="nobody-of-this-name"):
        installer.install(folder, GROUP, spec(ALL, owner), revision(tmp_path / "r", "a"))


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


def test_permissions_fall_on_what_they_name(folder: Folder, tmp_path: Path) -> None:
    """Patterns are of one level, exceptions are left out, types are told apart, and modes are octal as written."""
    archive = revision(tmp_path / "r", "a.sh", "private.sh", "sub/b.sh", "c.txt")
    installer.install(folder, GROUP, spec(ALL, PERMISSIONS), archive)
    modes = {name: (folder.root / "srv/web" / name).stat().st_mode & 0o777 for name in ("a.sh", "private.sh", "sub")}
    assert modes == {"a.sh": 0o750, "private.sh": 0o600, "sub": 0o700}
    assert (folder.root / "srv/web/sub/b.sh").stat().st_mode & 0o777 == 0o755, "as in the revision"


def test_a_link_on_the_instance_that_leads_out_of_its_root_is_not_followed(folder: Folder, tmp_path: Path) -> None:
    (tmp_path / "outside").mkdir()
    (folder.root / "srv").symlink_to(tmp_path / "outside")
    with pytest.raises(OutsideRootError, match="leads out of the instance's root"):
        installer.install(folder, GROUP, spec(ALL), revision(tmp_path / "r", "a"))
    assert list((tmp_path / "outside").iterdir()) == []


def test_permissions_do_not_fall_on_what_a_link_on_the_instance_leads_to(folder: Folder, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.touch(0o600)
    (folder.root / "srv/web").mkdir(parents=True)
    (folder.root / "srv/web/a").symlink_to(outside)
    wanted = spec(ALL, "file_exists_behavior: RETAIN\npermissions:\n  - {object: /srv/web/a, mode: 0777}\n")
    with pytest.raises(OutsideRootError):
        installer.install(folder, GROUP, wanted, revision(tmp_path / "r1", "a"))
    assert outside.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("name", ["../x", "a/b", ".", "", "a" * 101, "ä"])
def test_a_deployment_id_never_becomes_another_path(name: str) -> None:
    assert len(safe_name(name)) == 64
    assert "/" not in safe_name(name)


def test_a_pattern_of_many_stars_costs_no_more_than_its_length(folder: Folder, tmp_path: Path) -> None:
    name = "a" * 80
    permissions = f"permissions:\n  - object: /srv/web\n    pattern: '{'*a' * 6}b'\n    mode: 600\n"
    archive = revision(tmp_path / "r", name)
    begun_s = time.process_time()
    plan = installer.make(spec(ALL, permissions), archive, folder.on_instance)
    assert time.process_time() - begun_s < 1
    assert not any(isinstance(each, installer.Chmod) for each in plan.instructions)


@pytest.mark.parametrize(
    ("pattern", "chosen"),
    [("*", {"a.sh", "b?c"}), ("*.sh", {"a.sh"}), ("d/*", {"d/a.sh"}), ("b?c", {"b?c"}), ("?.sh", set()), ("d*", set())],
)
def test_a_star_stays_within_a_folder(folder: Folder, tmp_path: Path, pattern: str, chosen: set[str]) -> None:
    permissions = f"permissions:\n  - object: /srv/web\n    pattern: '{pattern}'\n    type: [file]\n    mode: 600\n"
    plan = installer.make(spec(ALL, permissions), revision(tmp_path / "r", "a.sh", "b?c", "d/a.sh"), folder.on_instance)
    assert {each.path for each in plan.instructions if isinstance(each, installer.Chmod)} == {
        f"/srv/web/{name}" for name in chosen
    }
