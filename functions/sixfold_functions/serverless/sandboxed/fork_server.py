"""The fork server of a version: imports the version's code once, and forks each of its processes.

It runs in the sandbox, whose processes the host cannot adopt. So it stays their parent, and reports each one's start
and exit code on a socket that comes with the request. Its children end with it, and it ends with the host.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import random
import select
import signal
import socket
import sys
import tempfile
from collections.abc import Collection
from typing import NamedTuple, NoReturn

import msgspec

from sixfold import bus, capability, errors
from sixfold.machine import platform
from sixfold.supervisor import fork_channel, forkserver, spawn, startup_values
from sixfold_functions.serverless.sandboxed import worker
from sixfold_functions.serverless.sandboxed.protocol import FORKED, Setup

_MODULES = ("uvloop", "setproctitle", "concurrent.futures.thread", "encodings.idna")
"""Modules that a worker would import only at first use."""


class _Child(NamedTuple):
    pid: int
    status: socket.socket


def main() -> None:
    """Runs the fork server. Its only argument is a `Setup` as JSON."""
    platform.end_with_parent(os.getppid(), signal.SIGKILL)
    setup = msgspec.json.decode(sys.argv[1], type=Setup)
    environment = dict(os.environ)
    forkserver.set_title(f"sixfold forkserver of {setup.module_file}")
    host = forkserver.take_channel()
    _preload(setup)
    descriptors = platform.open_descriptors()
    try:
        if setup.imports_module:
            worker.load_application(setup.module_file)
    except errors.SixfoldError as error:
        forkserver.send_response(host, spawn.ForkResponse(rejected=str(error)))
        os._exit(1)  # the import may have started threads
    if setup.imports_module and (unshareable := _find_unshareable(descriptors)):
        sys.stderr.write(f"the import has left {unshareable}, so each worker imports the module and starts slower\n")
        _restart_without_import(setup, host, environment)
    forkserver.freeze()
    with contextlib.suppress(ConnectionError):
        forkserver.send_response(host, spawn.ForkResponse())
    if (request := _serve(host)) is not None:
        end = socket.socket(fileno=startup_values.pop_descriptor(os.environ, startup_values.Key.CHANNEL_FD))
        end.set_inheritable(False)
        capability.resolve(request.module)(request.arguments[0].encode(), fork_channel.Channel(end))


def _preload(setup: Setup) -> None:
    gc.disable()  # until `freeze`
    for module in (*_MODULES, *bus.get_backend_modules(setup.bus_url)):
        importlib.import_module(module)
    worker.preload()
    gc.freeze()  # from now on, the garbage collector lists only what the user's code creates


def _find_unshareable(descriptors: Collection[int]) -> str:
    """Names something that the import has created and that a fork would break; empty if there is nothing.

    `descriptors` were open before the import.
    """
    gc.collect()
    if platform.count_threads() > 1:
        return "a thread"
    if len(platform.open_descriptors()) > len(descriptors):
        return "an open socket or file"
    # Python seeds only the global generator again after a fork. Copies of others would draw the same numbers.
    generator_types = {type(value) for value in gc.get_objects() if issubclass(type(value), random.Random)}
    if generator_types - {random.SystemRandom}:
        return "a random number generator"
    if "numpy.random" in sys.modules:
        return "the random number generator of numpy.random"
    return ""


def _restart_without_import(setup: Setup, host: socket.socket, environment: dict[str, str]) -> NoReturn:
    sys.stdout.flush()
    host.set_inheritable(True)
    argument = msgspec.json.encode(msgspec.structs.replace(setup, imports_module=False)).decode()
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:-1], argument], environment)  # noqa: S606


def _serve(host: socket.socket) -> spawn.ForkRequest | None:
    """Forks a child for each request, and reports exit codes. Returns the request in a child, and None at the end."""
    children: dict[int, _Child] = {}
    poller = select.poll()
    poller.register(host, select.POLLIN)
    while True:
        [(descriptor, _), *_] = poller.poll()
        if descriptor in children:
            poller.unregister(descriptor)
            os.close(descriptor)
            _reap(children.pop(descriptor))
            continue
        if (received := forkserver.receive_request(host)) is None:
            for child in children.values():
                platform.signal_group(child.pid, signal.SIGKILL)
            return None
        request, (status_descriptor, *descriptors) = received
        status = socket.socket(fileno=status_descriptor)
        parent = os.getpid()
        pid = _fork(status)
        if pid == 0:
            platform.end_with_parent(parent, signal.SIGKILL)
            for end in (host, status, *(child.status for child in children.values())):
                end.close()
            for descriptor in children:
                os.close(descriptor)
            forkserver.prepare_process(request, descriptors)
            tempfile.tempdir = None  # the import may have cached the fork server's directory
            return request
        for descriptor in descriptors:
            os.close(descriptor)
        if pid is not None:
            descriptor = platform.open_process(pid)
            children[descriptor] = _Child(pid, status)
            poller.register(descriptor, select.POLLIN)
            with contextlib.suppress(OSError):  # the host no longer waits; the child notices that on its own sockets
                socket.send_fds(status, [FORKED], [descriptor])


def _fork(status: socket.socket) -> int | None:
    """Returns the child's pid, and 0 in the child. If the fork fails, closes `status` and returns None."""
    sys.stdout.flush()
    try:
        return os.fork()
    except OSError as error:
        sys.stderr.write(f"no process can be forked: {error}\n")
        status.close()
        return None


def _reap(child: _Child) -> None:
    platform.signal_group(child.pid, signal.SIGKILL)  # the processes that it has started
    code = os.waitstatus_to_exitcode(os.waitpid(child.pid, 0)[1])
    with child.status, contextlib.suppress(OSError):
        child.status.send(str(code).encode())


if __name__ == "__main__":
    main()
