"""The structure of the source: import cycles, dependencies of capabilities, and forbidden calls."""

from __future__ import annotations

import ast
import collections
import graphlib
import re
import tomllib
from importlib import metadata
from pathlib import Path

import grimp
import pytest

from sixfold import capability

ROOT = Path(__file__).parents[2]
SOURCES = sorted(
    path
    for directory in ("events", "runtime", "functions", "tests", "bench", "examples", "docs")
    for path in (ROOT / directory).rglob("*.py")
    if "node_modules" not in path.parts
)
PACKAGES = ("sixfold", "sixfold_events", "sixfold_functions")


def test_no_module_needs_itself() -> None:
    """Imports run in one direction, between packages and inside them, those for type checkers too."""
    graph = grimp.build_graph(*PACKAGES, exclude_type_checking_imports=False, cache_dir=None)
    needs = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    try:
        graphlib.TopologicalSorter(needs).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"a circle of imports: {' ← '.join(error.args[1])}")


def test_a_capability_names_those_whose_clients_it_calls() -> None:
    """So `sixfold up --only NAME` starts all that NAME cannot do without."""
    graph = grimp.build_graph("sixfold_functions", cache_dir=None)
    called: dict[str, set[str]] = collections.defaultdict(set)
    for module in graph.modules:
        for imported in graph.find_modules_directly_imported_by(module):
            importer = module.split(".")[1:2]
            target = imported.split(".")[1:]
            if target[1:] == ["client"] and importer != target[:1]:
                called[importer[0]].add(target[0])
    del called["shared"]  # not a capability
    called["pipeline"].remove("deploy")  # it only reads topics of `deploy`, and builds work without agents
    called["pipeline"].remove("serverless")  # only the action that releases needs it, and says so if it is missing
    declared = {
        installed_capability.name: set(installed_capability.needs)
        for installed_capability in capability.discover()
        if installed_capability.handlers or installed_capability.routes
    }
    assert {name: needs for name, needs in declared.items() if needs} == called


def list_capability_packages() -> dict[str, capability.Capability]:
    """Sixfold's capabilities by their packages. The audit trail is a part of KMS with commands of its own."""
    packages = {}
    for installed in capability.discover():
        name = {"audit": "kms.audit", "lambda": "aws_lambda"}.get(installed.name, installed.name.replace("-", "_"))
        packages[f"sixfold_functions.{name}"] = installed
    return packages


def test_the_functions_directory_has_only_the_capabilities_and_one_shared_package() -> None:
    directory = ROOT / "functions" / "sixfold_functions"
    names = {path.relative_to(directory).parts[0] for path in SOURCES if path.is_relative_to(directory)}
    capability_names = {package.split(".")[1] for package in list_capability_packages()}
    assert names == {*capability_names, "shared", "__init__.py"}


def test_each_capability_has_its_parts_in_the_standard_modules() -> None:
    for package, installed in list_capability_packages().items():
        references_by_module: dict[str, list[str | None]] = {
            "handlers": [installed.handlers],
            "routes": [installed.routes],
            "panels": list(installed.panels),
            "topics": [installed.topics],
        }
        for module, references in references_by_module.items():
            for reference in filter(None, references):
                assert reference.partition(":")[0] == f"{package}.{module}"


def test_no_command_writes_a_catalog() -> None:
    """A command calls an operation of the API, which checks, locks and audits the change."""
    write = re.compile(r"\b(?:\w*catalog|STORE)\.(?:write|lock)\b|catalog import .*\b(?:write|lock|STORE)\b")
    commands = [path for path in SOURCES if "cli" in path.relative_to(ROOT).with_suffix("").parts]
    products = [path for path in commands if not path.is_relative_to(ROOT / "tests")]
    assert products
    assert [path for path in products if write.search(path.read_text())] == []


@pytest.mark.parametrize(
    ("pattern", "modules"),
    [
        # Reads the policies of a user or role: the decision, its explanations, and the check of a rename.
        (
            r"\b(collect_policies|get_policies)\(",
            "iam/api/policies iam/authorization iam/directory iam/explain iam/renames",
        ),
        # Evaluates a policy: the decision, trust policies, key policies, a detail of the simulation, and a rename.
        (
            r"\bevaluate\(\s*\[",
            "iam/api/policies iam/authorization iam/sts/assume_role kms/access/authorization kms/operations/keys shared/policy/denies",
        ),
        # Calls `authorize` directly. Each of these audits its denials. All other code uses `ApiCall`.
        (
            r"\b(iam|identity)\.authorize\b|\bauthorization\.authorize(,|\(\s*request\.caller)",
            "iam/api/instance_profiles iam/api/service iam/api_call iam/sts/assume_role kms/serve/engine",
        ),
        # Tells the gateway that a call is allowed.
        (r"\breport_allowed\(", "iam/authorization iam/sts/assume_role kms/access/authorization"),
    ],
)
def test_permissions_are_decided_in_one_place(pattern: str, modules: str) -> None:
    package = ROOT / "functions" / "sixfold_functions"
    paths = [path for path in SOURCES if path.is_relative_to(package) and re.search(pattern, path.read_text())]
    assert {path.relative_to(package).with_suffix("").as_posix() for path in paths} == set(modules.split())


def test_a_test_is_left_out_by_one_function_alone() -> None:
    """`conftest.missing` fails where CI=true; any other skip would let the checks pass without a test."""
    skip = re.compile(r"\b(?:pytest|mark|unittest|self)\.(?:skip|skipif|skipTest|importorskip)\b(?!\.)|import .*\bskip")
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in SOURCES if path.is_relative_to(ROOT / "tests")}
    assert [name for name, text in texts.items() for _ in skip.findall(text)] == ["tests/conftest.py"]


def test_no_pipe_is_given_to_the_event_loop() -> None:
    """uvloop 0.24 closes its descriptor twice (findings/uvloop-closes-pipes-twice.sh)."""
    paths = [path for path in SOURCES if path.relative_to(ROOT).parts[0] in ("runtime", "functions")]
    assert [path for path in paths if re.search(r"\.connect_(read|write)_pipe\(", path.read_text())] == []


PLATFORM_SPECIFIC = re.compile(
    r"""
    \b(?:os|signal|socket|select|fcntl|resource|mmap|time)\.(?:
        pidfd_\w+ | P_PIDFD | waitid | memfd_create | eventfd\w* | timerfd\w* | epoll | kqueue | pipe2 | sched_\w+
        | f(?:data)?sync | posix_f\w+ | splice | copy_file_range | \w+xattr | [gs]etres[ug]id | unshare | setns
        | prlimit | ioctl | sigtimedwait | sigwaitinfo | O_(?:PATH|TMPFILE|DIRECT|NOATIME)
        | F_(?:FULLFSYNC|[GS]ETPIPE_SZ|OFD_\w+) | SOCK_(?:NONBLOCK|CLOEXEC|SEQPACKET) | SO_(?:PEER|PASS)\w+
        | LOCAL_PEER\w+ | TCP_(?!NODELAY)\w+ | MSG_(?:CMSG_CLOEXEC|MORE) | MAP_POPULATE | CLOCK_BOOTTIME
    )\b
    | \bsys\.platform\b | \bos\.uname\b | ^import\ platform\b | \bctypes\b | /proc\b | /dev/fd\b | /sys/
    """,
    re.VERBOSE | re.MULTILINE,
)
PLATFORM_EXCEPTIONS = {
    # To save memory, this process imports nothing of `sixfold`.
    "runtime/sixfold/aws_lambda/bootstrap.py": {"ctypes"},
    # A helper program that enters the network namespace of a build, and the socket to it.
    "functions/sixfold_functions/pipeline/build/credentials.py": {
        "ctypes",
        "/proc",
        "fcntl.ioctl",
        "socket.SOCK_SEQPACKET",
    },
    # Paths inside a sandbox, in the arguments of bubblewrap and of the shell.
    "functions/sixfold_functions/shared/programs/sandbox.py": {"/proc"},
    "functions/sixfold_functions/pipeline/build/shell.py": {"/proc"},
}


def code_without_comments(source: str) -> str:
    """The source without comments and docstrings, and with `from os import fsync` written as `os.fsync`."""
    tree = ast.parse(source)
    imported: list[str] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = ""
        elif isinstance(node, ast.ImportFrom):
            imported += [f"{node.module}.{alias.name}" for alias in node.names]
    return "\n".join((ast.unparse(tree), *imported))


def test_platform_specific_calls_are_in_one_module() -> None:
    """Elsewhere they would crash on macOS, or on a Python that was built without them."""
    uses = {}
    for path in SOURCES:
        name = str(path.relative_to(ROOT))
        source = path.read_text()
        if not name.startswith(("events/", "runtime/", "functions/")) or name == "runtime/sixfold/machine/platform.py":
            continue
        if not PLATFORM_SPECIFIC.search(source) and not re.search(r"from (os|signal|socket|fcntl|sys) import", source):
            continue  # parsing all modules takes seconds
        if names := set(PLATFORM_SPECIFIC.findall(code_without_comments(source))):
            uses[name] = names
    assert uses == PLATFORM_EXCEPTIONS, "call a function of sixfold.machine.platform instead"


def test_a_plain_install_reads_records_of_every_codec() -> None:
    """Other producers choose the codec, so what aiokafka needs for any is a dependency of ours and no extra."""
    codecs = re.compile(r"(\w+).*extra == \W(snappy|lz4|zstd)\W")
    needed = {match[1] for requirement in metadata.requires("aiokafka") or () if (match := codecs.match(requirement))}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert needed
    assert needed <= {re.split(r"\W", requirement)[0] for requirement in project["dependencies"]}


def test_no_cancellation_is_suppressed() -> None:
    """Around `await task`, that also swallows a cancellation of the caller. A workflow's loop awaits nothing there."""
    places = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in SOURCES
        if path.relative_to(ROOT).parts[0] in ("events", "runtime", "functions")
        if path != ROOT / "runtime/sixfold/workflows/loop.py"
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("suppress")
        if any(ast.unparse(argument).endswith(("CancelledError", "BaseException")) for argument in node.args)
    ]
    assert not places, f"use sixfold.concurrency.tasks.cancel_and_wait in {places}"
