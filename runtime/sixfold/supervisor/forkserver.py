"""The fork server: imports the code of the system's processes once, and then forks each process from itself.

It has one thread and no event loop. It opens no file, bus or database, reads no secret, and does not import the user's
apps (`--app`). So its memory contains only what every process of the system may know. Each child reseeds Python's
random numbers (`random` and OpenSSL do this themselves after a fork). Unlike executed processes, the children have the
same memory layout and the same seed of `hash`.
"""

from __future__ import annotations

import gc
import importlib
import logging
import os
import runpy
import socket
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from sixfold import capability
from sixfold.catalog import Catalog, load_catalog
from sixfold.machine import extras, platform
from sixfold.supervisor import fork_channel, spawn, startup_values
from sixfold.supervisor.spawn import ForkRequest, ForkResponse
from sixfold.telemetry import logs

_MODULES = ("sixfold.cli.main", "sixfold.cli.run", "sixfold.worker.lifecycle", "uvloop")
_SIXFOLD = "sixfold"
_RUN_PLANNED = "sixfold.cli.main:run_planned"
"""The module of the command line, and the function that runs a planned process without parsing with typer. Named as
text, because its module imports the supervisor."""
_ANY_KEY = b"""-----BEGIN PUBLIC KEY-----
MCowBQYDK2VwAyEAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=
-----END PUBLIC KEY-----
"""
"""Any public key. OpenSSL creates tables of 3 MB when it reads its first one."""
_COMM_CHARS = 15
"""Maximum length of a process's short name in `top` and `pgrep`. Linux truncates longer ones (prctl(2),
PR_SET_NAME)."""


def start_fork_server(
    environment: Mapping[str, str], log: Path, *, modules: Sequence[str], only: Sequence[str]
) -> spawn.ForkServer | None:
    """Imports the system's code, and then forks a fork server: the process from which all others are forked.

    Returns None if this process has several threads, or if the operating system is not supported. Use the result as the
    argument `first` of the class `ForkSpawner`, and give that class the same `modules` and `only`, which select what is
    imported. In forked processes, this function never returns: it raises SystemExit after their work.
    """
    if not spawn.supports_fork_server():
        return None
    preload(only, modules)
    if platform.count_threads() != 1:
        return None
    supervisor_end, server_end = socket.socketpair()
    log.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    parent = os.getpid()
    pid = os.fork()
    if pid:
        server_end.close()
        os.close(output)
        supervisor_end.setblocking(False)
        return spawn.ForkServer(pid, supervisor_end)
    supervisor_end.close()
    set_title(f"sixfold forkserver of {parent}")  # before the environment changes, see `main`
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.setsid()
    _redirect(output, output)
    serve_and_run(server_end)
    sys.exit()


def main() -> None:
    """Runs the fork server when it is started as a separate program instead of being forked."""
    # Before the environment changes; otherwise setproctitle does not find the memory of the command line.
    set_title(f"sixfold forkserver of {os.getppid()}")
    channel = take_channel()
    preload(sys.argv[1].split(",") if sys.argv[1] else (), sys.argv[2:])
    if (threads := platform.count_threads()) != 1:
        sys.exit(
            f"{threads} threads run after the imports, and a fork would keep one; an installed capability starts them"
        )
    serve_and_run(channel)


def set_title(title: str, short_name: str = "") -> None:
    """Sets the command line that `ps` shows for this process, and the short name that `top` shows."""
    import setproctitle  # only here: on macOS, its import starts system libraries that do not survive `--detach`

    setproctitle.setproctitle(title)
    if short_name:
        setproctitle.setthreadtitle(short_name)


def freeze() -> None:
    """Reduces later writes to the memory that forked processes share, because each written page is copied.

    The garbage collector writes to the objects that it checks, so it ignores all existing ones from now on. Python's
    cache of attribute lookups is cleared, because replacing its entries would write to the old ones. Gaps between
    existing objects are filled, so that new objects are written to new pages.
    """
    sys._clear_internal_caches()
    gc.collect()
    _FILLERS.extend(_iter_fillers())
    gc.freeze()
    gc.enable()
    platform.use_one_malloc_arena()


_FILLERS: list[bytes] = []
_FILLERS_MAX = 2_000
"""Limit for each size. It is reached only with another allocator (PYTHONMALLOC)."""


def _iter_fillers() -> Iterator[bytes]:
    """Yields dummy objects that fill the free slots in the memory pools of Python's small-object allocator.

    Later objects then go to new pages, so a forked process copies fewer of the pages that it shares.
    """
    empty = sys.getsizeof(b"")
    pool_bytes = 16 * 1024
    for size in range(48, 513, 16):
        last = in_a_row = 0
        for _ in range(_FILLERS_MAX):
            filler = bytes(size - empty)
            in_a_row = in_a_row + size if id(filler) == last + size else 0
            last = id(filler)
            yield filler
            if in_a_row > pool_bytes // 2:
                break


def serve_and_run(channel: socket.socket) -> None:
    """Forks a child for each request on `channel`, until the supervisor ends. Each child runs the requested module."""
    try:
        request = serve(channel)
    except ConnectionError:
        return  # the supervisor ended while a response was sent
    if request is None:
        return
    if request.module == _SIXFOLD:
        capability.resolve(_RUN_PLANNED)(list(request.arguments))
    else:
        runpy.run_module(request.module, run_name="__main__", alter_sys=True)


def preload(only: Sequence[str], modules: Sequence[str]) -> None:
    """Imports the code that forked processes will run, and prepares the memory so that they can share it.

    Imports `modules` and the capabilities named in `only` (all if it is empty). An error in a capability is only
    printed here; the process that needs this capability raises the error again.
    """
    gc.disable()  # until `freeze`; collections would take a sixth of the time of the imports
    for module in (*_MODULES, *modules):
        importlib.import_module(module)
    catalog = load_catalog(only=only)
    references = [provider.handlers for provider in catalog.capabilities if provider.handlers]
    references += [module for provider in catalog.capabilities for module in provider.events]
    references += [provider.topics for provider in catalog.capabilities if provider.topics]
    if spawn.GATEWAY[0] in modules:
        references += [provider.routes for provider in catalog.capabilities if provider.routes]
        references += [provider.aws_protocols for provider in catalog.capabilities if provider.aws_protocols]
        references += [provider.build_function for provider in catalog.capabilities if provider.build_function]
    for reference in references:
        try:
            capability.resolve(reference)
        except Exception:
            traceback.print_exc()
    try:
        for service in catalog.services.values():
            for module in service.preload:
                importlib.import_module(module)
        prepare_shared_memory(catalog)
    except Exception:
        traceback.print_exc()
    freeze()


def prepare_shared_memory(catalog: Catalog) -> None:
    """Loads data before the fork, so that the forked processes share its memory.

    The data is the event schemas in `catalog`, OpenSSL's tables, and the loggers.
    """
    if extras.is_installed("services"):
        from cryptography.hazmat.primitives import serialization

        serialization.load_pem_public_key(_ANY_KEY)
    logs.to_terminal(level=logging.WARNING, include_stdlib=False)
    assert catalog.events_only.registry
    assert catalog.registry
    assert catalog.topics


def receive_request(channel: socket.socket) -> tuple[ForkRequest, list[int]] | None:
    """Receives the supervisor's next request and its file descriptors; None if the supervisor has ended."""
    header, descriptors, _flags, _ = socket.recv_fds(channel, fork_channel.LENGTH.size, spawn.DESCRIPTORS_MAX)
    data = b""
    while len(header) < fork_channel.LENGTH.size:
        if not (chunk := channel.recv(fork_channel.LENGTH.size - len(header))):
            return None
        header += chunk
    length = min(fork_channel.LENGTH.unpack(header)[0], fork_channel.BYTES_MAX)
    while len(data) < length:
        if not (chunk := channel.recv(length - len(data))):
            return None
        data += chunk
    return msgspec.json.decode(data, type=ForkRequest), descriptors


def send_response(channel: socket.socket, response: ForkResponse) -> None:
    """Sends `response` from the fork server to the supervisor: four bytes with its length, then JSON."""
    data = msgspec.json.encode(response)
    channel.sendall(fork_channel.LENGTH.pack(len(data)) + data)


def take_channel() -> socket.socket:
    """Opens the socket to the supervisor, whose descriptor number is in the environment.

    Removes the variables that only the fork server needs.
    """
    os.environ.pop(spawn.TITLE_PADDING_VARIABLE, None)
    channel = socket.socket(fileno=startup_values.pop_descriptor(os.environ, startup_values.Key.FORKSERVER_FD))
    channel.set_inheritable(False)
    return channel


def serve(channel: socket.socket) -> ForkRequest | None:
    """Forks a process for each request of the supervisor.

    In a forked child, returns the request, which the child must then run. In the fork server, returns None when the
    supervisor has ended.
    """
    send_response(channel, ForkResponse())
    while (received := receive_request(channel)) is not None:
        request, descriptors = received
        try:
            pid = fork_orphan()
        except OSError as error:
            send_response(channel, ForkResponse(rejected=f"no process can be forked: {error}"))
        else:
            if pid == 0:
                channel.close()
                prepare_process(request, descriptors)
                return request
            send_response(channel, ForkResponse(pid=pid))
        for descriptor in descriptors:
            os.close(descriptor)
    return None


def fork_orphan() -> int:
    """Starts a process by a double fork, so that the supervisor adopts it. Returns its pid, and 0 in the new process.

    The new process waits until it has been adopted. Raises OSError if a fork fails.
    """
    pid_reader, pid_writer = os.pipe()
    release_reader, release_writer = os.pipe()
    try:
        intermediate_pid = os.fork()
    except OSError:
        for descriptor in (pid_reader, pid_writer, release_reader, release_writer):
            os.close(descriptor)
        raise
    if intermediate_pid == 0:
        try:
            pid = os.fork()
        except OSError as error:
            os.write(pid_writer, str(-(error.errno or 1)).encode())
            os._exit(1)
        if pid:
            os.write(pid_writer, str(pid).encode())
            os._exit(0)
        for descriptor in (pid_writer, pid_reader, release_writer):
            os.close(descriptor)
        os.read(
            release_reader, 1
        )  # returns when the fork server closes its side: from then on, the supervisor is the parent
        os.close(release_reader)
        return 0
    os.close(pid_writer)
    os.close(release_reader)
    pid_bytes = os.read(pid_reader, 32)
    os.close(pid_reader)
    os.waitpid(intermediate_pid, 0)  # after its end, the new process has its new parent
    os.close(release_writer)
    pid = int(pid_bytes or b"0")
    if pid <= 0:
        raise OSError(-pid, os.strerror(-pid) if pid else "the process between ended")
    return pid


def prepare_process(request: ForkRequest, descriptors: list[int]) -> None:
    """Sets up a forked process as if the requested command had been executed.

    This sets the process's session, file descriptors, environment, arguments and title.
    """
    os.setsid()
    output, errors, *extra_descriptors = descriptors
    _redirect(output, errors)
    for name in request.removed:
        os.environ.pop(name, None)
    os.environ.update(request.added)
    startup_values.update(os.environ, dict(zip(request.descriptors, extra_descriptors, strict=True)))
    # Python's own streams were created for the fork server's log, and remember whether it is seekable.
    sys.stdout = os.fdopen(1, "w", buffering=1 if os.environ.get("PYTHONUNBUFFERED") else -1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    sys.argv[1:] = request.arguments
    set_title(" ".join(request.command)[: spawn.TITLE_BYTES_MAX], shorten_name(request.name))


def _redirect(output: int, errors: int) -> None:
    """Makes `output` and `errors` the standard output and error. The standard input is empty."""
    null = os.open(os.devnull, os.O_RDONLY)
    for descriptor, number in ((null, 0), (output, 1), (errors, 2)):
        os.dup2(descriptor, number)
    for descriptor in {null, output, errors}:
        os.close(descriptor)


def shorten_name(name: str) -> str:
    """Drops leading parts of a process name until it fits Linux's 15 characters: `volume.storage.a1` → `storage.a1`."""
    while len(name) > _COMM_CHARS and "." in name:
        name = name.partition(".")[2]
    return name[:_COMM_CHARS]


if __name__ == "__main__":
    main()
