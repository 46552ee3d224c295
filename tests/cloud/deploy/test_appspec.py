"""The AppSpec and the archive of a revision."""

from __future__ import annotations

import contextlib
import gzip
import io
import os
import re
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest
from tests.cloud.deploy.local_system import write_files
from tests.support.pages import ROOT, Page

from sixfold.errors import SixfoldError
from sixfold_functions.deploy import client
from sixfold_functions.deploy.revision import appspec, bundle
from sixfold_functions.shared import yaml_document
from sixfold_functions.shared.stores.archive import UNPACKED_BYTES_MAX, ArchiveError, unpack

COMPLETE = b"""\
version: 0.0
os: linux
files:
  - source: /
    destination: /srv/web
  - source: config/web.conf
    destination: /etc/web/
file_exists_behavior: RETAIN
permissions:
  - object: /srv/web
    pattern: "*.sh"
    except: [private.sh]
    type: [file]
    owner: root
    group: root
    mode: 0755
hooks:
  ApplicationStop:
    - location: scripts/stop.sh
      timeout: 30
      runas: root
  ValidateService:
    - location: scripts/validate.sh
  AfterInstall:
"""


def test_every_field_of_a_complete_appspec_is_parsed() -> None:
    spec = appspec.parse(COMPLETE)
    files = [(mapping.source, mapping.destination) for mapping in spec.files]
    assert files == [("", "/srv/web"), ("config/web.conf", "/etc/web")]
    assert spec.file_exists is appspec.FileExists.RETAIN
    (permission,) = spec.permissions
    assert (permission.object, permission.pattern, *permission.excepts) == ("/srv/web", "*.sh", "private.sh")
    assert (permission.types, permission.mode, permission.owner) == (("file",), 0o755, "root")
    assert spec.hooks["ApplicationStop"] == (appspec.Script("scripts/stop.sh", 30, "root", 19),)
    assert spec.hooks["ValidateService"][0].timeout_s == 3600
    assert "AfterInstall" not in spec.hooks, "an event without scripts is no hook"


HEAD = b"version: 0.0\nos: linux\n"


@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        (b"", 1, "the file is empty"),
        (b"os: linux\n", 1, "version is missing"),
        (b"version: 1.0\nos: linux\n", 1, "version: expected 0.0, found '1.0'"),
        (b"version: 0.0\nos: windows\n", 2, "os: needs Windows Server"),
        (b"version: 0.0\nos: debian\n", 2, "os: expected linux, found 'debian'"),
        (b"version: 0.0\nResources: [{a: {Type: AWS::ECS::Service}}]", 2, "Resources: needs Amazon ECS"),
        (b'{"resources": [{"a": {"type": "AWS::Lambda::Function"}}]}', 1, "resources: needs AWS Lambda"),
        (HEAD + b"files: web\n", 3, "files: expected a list"),
        (HEAD + b"files:\n  - source: a\n", 4, "files[0]: destination is missing"),
        (HEAD + b"files:\n  - source: ../a\n    destination: /b\n", 4, "files[0].source: expected a path within"),
        (HEAD + b"files:\n  - source: a\n    destination: b\n", 5, "files[0].destination: expected an absolute path"),
        (HEAD + b"file_exists_behavior: KEEP\n", 3, "expected DISALLOW or OVERWRITE or RETAIN, found 'KEEP'"),
        (HEAD + b"permissions:\n  - object: /a\n    mode: 0689\n", 5, "expected one to four octal digits"),
        (HEAD + b"permissions:\n  - object: /a\n    type: [link]\n", 5, "expected file or directory, found 'link'"),
        (HEAD + b"permissions:\n  - object: /a\n    owner: -a\n", 5, "expected the name of a user or group"),
        (HEAD + b"permissions:\n  - object: /a\n    context: {type: a}\n", 5, "context: needs SELinux"),
        (HEAD + b"permissions:\n  - object: /a\n    acls: [-b]\n", 5, "expected an ACL entry"),
        (HEAD + b"a: &a " + b"x" * 1000 + b"\nb: [" + b"*a, " * 70 + b"]", 3, "aliases expand to more than 65536"),
        (HEAD + b"a: &a [[[[[[[[[x]]]]]]]]]\nb: [[[[[[[[[*a]]]]]]]]]", 3, "or 16 levels"),
        (HEAD + b"hooks:\n  AfterInstall:\n    - {ansible: a, location: b}\n", 5, "either `location` or `ansible`"),
        (HEAD + b"hooks:\n  AfterInstall:\n    - {ansible: a, variables: [b]}\n", 5, "expected keys and values"),
        (HEAD + b"hooks:\n  AfterInstall:\n    - location: /\n", 5, "expected the path of a file"),
        (HEAD + b"hooks:\n  AfterInstall:\n    - location: a\n      timeout: 0\n", 6, "from 1 to 3600, found '0'"),
        (HEAD + b"hooks: [}\n", 3, "not valid YAML"),
        (HEAD + b"a: " + b"[" * 40 + b"]" * 40, 3, "more than 16 nested collections"),
        (HEAD + b"files: \xff\n", 3, "not UTF-8 text; save it as UTF-8"),
        (HEAD + b"files: \x07\n", 3, "a control character"),
        (b"#" * 70_000, 1, "70000 bytes; expected at most 65536"),
    ],
)
def test_every_error_names_file_and_line(text: bytes, line: int, message: str) -> None:
    with pytest.raises(yaml_document.DocumentError) as caught:
        appspec.parse(text, "deploy/appspec.yml")
    assert str(caught.value).startswith(f"deploy/appspec.yml:{line}: ")
    assert message in str(caught.value)


def summarize(spec: appspec.AppSpec) -> object:
    """What an AppSpec does, without its lines and warnings."""
    hooks = {event: [replace(script, line=0) for script in scripts] for event, scripts in spec.hooks.items()}
    permissions = [replace(permission, line=0) for permission in spec.permissions]
    return [replace(mapping, line=0) for mapping in spec.files], permissions, spec.file_exists, hooks


FILE = "files: [{source: /, destination: /a%s}]"
SCRIPT = "hooks: {AfterInstall: [{location: a%s}]}"
PERMISSION = "permissions: [{object: /a%s}]"


@pytest.mark.parametrize(
    ("text", "equivalent", "warning"),
    [
        (FILE % ", overwrite: yes", FILE % "", "files[0].overwrite: has no effect"),
        (FILE % ", file_exists_behavior: RETAIN", FILE % "", "unknown key 'file_exists_behavior' has no effect"),
        ("file: [{source: /}]", "", "unknown key 'file' has no effect; expected version, os, files"),
        ("hooks:\nAfterInstall: [{location: a}]", "", "unknown key 'AfterInstall' has no effect"),
        ("hooks: {AfterInstal: [{location: a}]}", "", "unknown lifecycle event, so these never run"),
        ("hooks: {Install: [{location: a}]}", "", "Install cannot have scripts"),
        (SCRIPT % ", commands: [b]", SCRIPT % "", "unknown key 'commands' has no effect"),
        (SCRIPT % ", runas: a, runas: b", SCRIPT % ", runas: b", "only the last one counts"),
        (SCRIPT % ", timeout: 5m", SCRIPT % ", timeout: 5", "'5m' counts as 5 s"),
        (SCRIPT % ", timeout: 7200", SCRIPT % ", timeout: 3600", "add up to 7200 s"),
        (PERMISSION % ", type: [], mode: 777", "", "type: is empty"),
        ("permissions: [{object: a, mode: 777}]", "", "object: is not an absolute path"),
        ("---\nfiles: 1", "", "a second document has no effect"),
    ],
)
def test_what_the_agent_of_aws_ignores_is_a_warning_and_for_lint_an_error(
    text: str, equivalent: str, warning: str
) -> None:
    spec = appspec.parse(HEAD + text.encode())
    assert summarize(spec) == summarize(appspec.parse(HEAD + equivalent.encode(), strict=True))
    (actual,) = spec.warnings
    assert re.match(rf"appspec\.yml:[34]: .*{re.escape(warning)}", actual)
    with pytest.raises(yaml_document.DocumentError):
        appspec.parse(HEAD + text.encode(), strict=True)


@pytest.mark.parametrize(
    ("text", "equivalent"),
    [
        ("files:\t\r\n- source: ./b/../\t# \u00e4\r\n  destination: //b/../a/", FILE % ""),
        ("files:\nfile_exists_behavior:\npermissions:\nhooks:", ""),
        (SCRIPT % ", sudo: true", SCRIPT % ", runas: root"),
        (SCRIPT % ", sudo: true, runas: ann@example.org", SCRIPT % ", runas: ann@example.org"),
        (SCRIPT % ", sudo: no, runas: , timeout: ", SCRIPT % ""),
        ("hooks: {AfterInstall: [{location: ' /a '}]}", SCRIPT % ""),
        (PERMISSION % ", pattern: , owner: , mode: , acls: , context: ", PERMISSION % ""),
        (PERMISSION % ", mode: 755", PERMISSION % ", mode: '0755'"),
        (
            "hooks: {AfterInstall: [&s {location: a, runas: b}, {location: c, <<: *s}]}",
            "hooks: {AfterInstall: [{location: a, runas: b}, {location: c, runas: b}]}",
        ),
    ],
)
def test_other_spellings_mean_the_same_as_at_aws(text: str, equivalent: str) -> None:
    spec = appspec.parse(b"version: 0\nos: linux\n" + text.encode(), strict=True)
    assert (summarize(spec), spec.warnings) == (summarize(appspec.parse(HEAD + equivalent.encode())), ())


def test_a_mode_that_ruby_misreads_is_set_as_written_with_a_warning() -> None:
    spec = appspec.parse(HEAD + (PERMISSION % ", mode: 0644, acls: ['d:u:ann:rw']").encode())
    assert (spec.permissions[0].mode, spec.permissions[0].acls) == (0o644, ("d:u:ann:rw",))
    assert "AWS reads it as 420" in spec.warnings[0]


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("cd /opt/codedeploy-agent/deployment-root/$DEPLOYMENT_GROUP_ID", "whose agent runs as root"),
        (
            "cp -r ./deployment-root/$DEPLOYMENT_GROUP_ID/$DEPLOYMENT_ID/deployment-archive /srv",
            "starts in its revision",
        ),
        ("find /opt/codedeploy-agent -name appspec.yml", "use `find -L`"),
        ("rm -f *-cleanup", "set file_exists_behavior"),
        ("unzip ../bundle.tar", "no bundle.tar"),
        ("sudo systemctl restart codedeploy-agent", "sixfold-agent"),
        ("id=$(curl http://169.254.169.254/latest/meta-data/instance-id)", "use INSTANCE_ID"),
    ],
)
def test_lint_names_what_a_hook_expects_of_a_machine_at_aws(tmp_path: Path, line: str, advice: str) -> None:
    (tmp_path / "a").write_text(f"# {line}\n./cleanup.sh\n{line}\n{line}\n")
    (warning,) = client.lint_appspec(HEAD + (SCRIPT % "}, {location: built").encode(), "appspec.yml", tmp_path)
    assert re.match(f"{re.escape(str(tmp_path))}/a:3: .*{advice}", warning)


def test_warnings_are_limited() -> None:
    warnings = appspec.parse(HEAD + b"".join(b"%0900d: 1\n" % index for index in range(60))).warnings
    assert sum(map(len, warnings)) < 16_000
    assert warnings[-1] == "appspec.yml: further warnings are left out"


@pytest.mark.parametrize("has_balancer", [False, True])
@pytest.mark.parametrize("event", appspec.SCRIPTABLE)
def test_a_missing_script_is_an_error_only_if_this_deployment_runs_it(event: str, has_balancer: bool) -> None:
    spec = appspec.parse(HEAD + b"hooks: {%s: [{location: a}]}" % event.encode())
    runs = has_balancer if "Allow" in event else "Block" not in event and event != "ApplicationStop"
    with pytest.raises(yaml_document.DocumentError) if runs else contextlib.nullcontext():
        (warning,) = spec.check_paths(frozenset(), has_balancer=has_balancer)
        assert "script 'a' is not in the revision" in warning


def test_the_appspecs_on_the_page_of_configuration_tools_are_valid() -> None:
    texts = [
        block.text for block in Page(ROOT / "docs/services/configuration-tools.md").blocks if "hooks:" in block.text
    ]
    scripts = [appspec.parse(text.encode()).hooks["AfterInstall"][0] for text in texts]
    assert [script.variables for script in scripts] == ["{workers: 4, features: [search, export]}", None]


@pytest.mark.parametrize(
    ("missing_path", "message"),
    [("config/web.conf", ":6: files: source 'config"), ("scripts/validate.sh", ":23: hooks.Validate")],
)
def test_a_file_that_the_revision_lacks_is_found_before_any_instance_is_touched(
    tmp_path: Path, missing_path: str, message: str
) -> None:
    present = {"config/web.conf", "scripts/stop.sh", "scripts/validate.sh"} - {missing_path}
    path = pack(tmp_path / "a.tar.gz", member("whole.yml", COMPLETE), *map(member, present))
    with pytest.raises(yaml_document.DocumentError, match=f"whole.yml{message}"):
        bundle.inspect(path, "whole.yml")


def test_a_source_with_a_wildcard_gets_advice() -> None:
    spec = appspec.parse(HEAD + b"files: [{source: /*, destination: /a}]")
    with pytest.raises(yaml_document.DocumentError, match=r"no wildcards, .* write `/`"):
        spec.check_paths(frozenset({"a"}))


def member(name: str, data: bytes = b"", **fields: object) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.size = len(data)
    for field, value in fields.items():
        setattr(info, field, value)
    return info, data


def link(name: str, target: str) -> tuple[tarfile.TarInfo, bytes]:
    return member(name, type=tarfile.SYMTYPE, linkname=target)


def pack(path: Path, *members: tuple[tarfile.TarInfo, bytes], spec: str = "appspec.yml") -> Path:
    """A .tar.gz with these members and an AppSpec."""
    with tarfile.open(path, "w:gz") as tar:
        for info, data in (member(spec, HEAD), *members):
            tar.addfile(info, io.BytesIO(data))
    return path


def test_a_revision_is_unpacked_without_its_one_outer_directory_and_without_setuid(tmp_path: Path) -> None:
    members = member("web-1/bin/run.sh", mode=0o4775), member("web-1/empty", type=tarfile.DIRTYPE)
    path = pack(tmp_path / "a.tar.gz", *members, link("web-1/bin/link", "run.sh"), spec="web-1/appspec.yml")
    contents = bundle.inspect(path, "appspec.yml")
    assert contents.paths == {"appspec.yml", "bin", "bin/run.sh", "bin/link", "empty"}
    unpack(path, tmp_path / "out", contents.prefix)
    assert (tmp_path / "out/bin/run.sh").stat().st_mode & 0o7777 == 0o755
    assert (tmp_path / "out/bin/link").readlink() == Path("run.sh")
    assert (tmp_path / "out/empty").is_dir()
    assert not (tmp_path / "out.partial").exists()


@pytest.mark.parametrize(
    ("present", "requested"),
    [("appspec.yml", "appspec.yml"), ("deploy/spec.yml", "deploy/spec.yml"), ("appspec.yaml", "missing.yml")],
)
def test_the_appspec_is_the_named_one_else_one_of_the_usual_names(tmp_path: Path, present: str, requested: str) -> None:
    path = pack(tmp_path / "a.tar.gz", spec=present)
    assert bundle.inspect(path, requested).spec.file == present


def test_the_named_appspec_is_found_among_many(tmp_path: Path) -> None:
    path = pack(tmp_path / "a.tar.gz", *(member(f"{index}/appspec.yml", HEAD) for index in range(10)))
    assert bundle.inspect(path, "9/appspec.yml").spec.file == "9/appspec.yml"


REJECTED = [
    ([member("../evil", b"x")], "path '../evil'"),
    ([member("/etc/evil", b"x")], "path '/etc/evil'"),
    ([member("a\nb", b"x")], "control characters"),
    ([member("dev", type=tarfile.CHRTYPE)], "expected a file, a directory or a symbolic link"),
    ([member("fifo", type=tarfile.FIFOTYPE)], "expected a file, a directory or a symbolic link"),
    ([member("hard", type=tarfile.LNKTYPE, linkname="absent")], "expected the path of an earlier file"),
    ([member("hard", type=tarfile.LNKTYPE, linkname="../evil")], "path '../evil'"),
    ([link("d", "/tmp"), member("d/evil", b"x")], "goes through a link"),
    ([link("d", "."), member("d", type=tarfile.DIRTYPE)], "goes through a link, d"),
    ([member("a", b"x"), member("a/b", b"y")], "both a file and a directory"),
    ([member("a" * 256)], "at most 255 bytes"),
]


@pytest.mark.parametrize(("members", "message"), REJECTED, ids=[message for _, message in REJECTED])
def test_what_leads_out_of_the_archive_is_rejected(
    tmp_path: Path, members: list[tuple[tarfile.TarInfo, bytes]], message: str
) -> None:
    path = pack(tmp_path / "a.tar.gz", *members)
    with pytest.raises(ArchiveError, match=message):
        bundle.inspect(path, "appspec.yml")  # before any instance is touched
    with pytest.raises(ArchiveError, match=message):
        unpack(path, tmp_path / "deep" / "out")
    assert not (tmp_path / "deep" / "out").exists()
    assert not list(tmp_path.rglob("evil"))


@pytest.mark.parametrize("cut", [0, 5, 30, -3000])
def test_a_damaged_artifact_is_a_clear_error(tmp_path: Path, cut: int) -> None:
    path = pack(tmp_path / "a.tar.gz", member("a", os.urandom(5_000)))
    path.write_bytes(path.read_bytes()[:cut])
    with pytest.raises(SixfoldError, match="artifact"):
        bundle.inspect(path, "appspec.yml")


def test_a_bomb_is_rejected_before_it_fills_memory_or_disk(tmp_path: Path) -> None:
    claims = member("big")[0]
    claims.size = UNPACKED_BYTES_MAX + 1
    extension = tarfile.TarInfo("ext")
    extension.type = tarfile.XHDTYPE
    extension.size = 1 << 30
    for info in (claims, extension):
        path = tmp_path / "bomb.tar.gz"
        with gzip.open(path, "wb") as file:
            file.write(info.tobuf(tarfile.GNU_FORMAT) + b"\0" * 10_000_000)  # tarfile reads in parts
        with pytest.raises(ArchiveError, match=r"more than|larger than"):
            bundle.inspect(path, "appspec.yml")


def test_a_revision_is_packed_without_what_tools_left(tmp_path: Path) -> None:
    names = ".git/HEAD", "__pycache__/a.pyc", "bin/__pycache__/b.pyc", "bin/run", "appspec.yml"
    write_files(tmp_path / "web", dict.fromkeys(names, HEAD.decode()))
    private = bundle.find_private(tmp_path / "web", "appspec.yml", tmp_path / "data")
    assert bundle.pack(tmp_path / "web", tmp_path / "a.tar.gz", private) == 2
    assert bundle.inspect(tmp_path / "a.tar.gz", "appspec.yml").paths == {"appspec.yml", "bin", "bin/run"}
