"""A process that imports Sixfold once, and forks a command for each request. `forked.py` is its client.

Its standard input is a socket. Each message is a request in JSON with four descriptors: the command's standard streams,
and a socket that gets its pid and then its exit code. The server ends when the client closes the socket.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import signal
import socket
import sys
from typing import NamedTuple

from sixfold import capability
from sixfold.catalog import load_catalog
from sixfold.cli import main
from sixfold.supervisor import forkserver, spawn

REQUEST_BYTES_MAX = 1 << 18
MODULES = ("sixfold.cli.run", "sixfold.cli.system", "sixfold.worker.lifecycle", "uvloop", *spawn.GATEWAY)


class Request(NamedTuple):
    command: list[str]
    """Begins with `python -m sixfold`."""
    environment: dict[str, str]
    directory: str


def preload() -> None:
    gc.disable()
    for module in MODULES:
        importlib.import_module(module)
    catalog = load_catalog()
    for provider in catalog.capabilities:
        for reference in filter(None, (provider.handlers, provider.routes, provider.topics)):
            capability.resolve(reference)
    assert catalog.registry
    gc.freeze()


def serve() -> None:
    """Returns only in a forked process, which is then ready to run its command."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl-C, tests still need `sixfold down`
    with socket.socket(fileno=os.dup(0)) as channel:
        while True:
            message, descriptors, _, _ = socket.recv_fds(channel, REQUEST_BYTES_MAX, 4)
            if not message:
                os._exit(0)
            if os.fork() == 0:
                break
            for descriptor in descriptors:
                os.close(descriptor)
            with contextlib.suppress(ChildProcessError):
                os.waitpid(-1, os.WNOHANG)

    *streams, status = descriptors
    if pid := os.fork():
        report_exit_code(pid, streams, status)
    prepare_process(Request(*json.loads(message)), streams)
    os.write(status, b"%d" % os.getpid())
    os.close(status)


def report_exit_code(pid: int, streams: list[int], status: int) -> None:
    """Waits for the command, because only its parent can. Then ends this process."""
    try:
        for descriptor in (0, 1, 2, *streams):
            os.close(descriptor)
        _, wait_status = os.waitpid(pid, 0)
        os.write(status, b"%d" % os.waitstatus_to_exitcode(wait_status))
    finally:
        os._exit(0)


def prepare_process(request: Request, streams: list[int]) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(request.environment)
    os.chdir(request.directory)
    sys.path.insert(0, request.directory)  # as `python -m` does
    sys.argv = request.command[2:]
    forkserver.set_title(" ".join(request.command))


if __name__ == "__main__":
    forkserver.set_title("fork server of the tests")  # before the environment changes
    preload()
    serve()
    main.main()
