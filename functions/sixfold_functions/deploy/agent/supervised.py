"""Runs a deployment agent as a child process of `sixfold up`. Its options are `--data-dir DIRECTORY --instance NAME`.

It does what `sixfold run deploy.agent` does, but without an event loop, which saves 4 MB in each forked process.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

import structlog

from sixfold.errors import SixfoldError
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.supervisor import control, entrypoint
from sixfold.telemetry import logs
from sixfold_functions.deploy import signed_command
from sixfold_functions.deploy.agent import service
from sixfold_functions.deploy.agent.agent import Agent, StartError

_LOCK_POLL_S = 0.1


def main(argv: list[str]) -> int:
    """Runs a deployment agent until SIGTERM, or until the supervisor has ended. Returns the exit code."""
    options = dict(zip(argv[::2], argv[1::2], strict=True))
    data_dir, channel = Path(options["--data-dir"]), entrypoint.SupervisorChannel.from_environment(os.environ)
    assert channel is not None, "only the supervisor starts this module"
    if os.environ.pop(entrypoint.TERMINAL_VARIABLE, None):
        logs.to_terminal()
    else:
        logs.to_file(data_dir / logs.DIRECTORY / f"{channel.name}.log", redirect=True, process=channel.name)
    log = service.create_log(channel.name)

    def on_ready() -> None:
        log("info", "ready", action="ready")
        channel.report_ready()
        channel.send_heartbeat()

    try:
        _create_key(data_dir)
        agent = Agent(service.build_settings(data_dir, options["--instance"]), log=log, ready=on_ready)
        signal.signal(signal.SIGTERM, lambda *_: agent.stop())
        channel.watch(agent.stop)
        _acquire(FileLock(data_dir / control.DIRECTORY / f"{channel.name}.lock"))
        agent.run(alive=channel.send_heartbeat, alive_s=entrypoint.HEARTBEAT_INTERVAL_S)
    except (SixfoldError, StartError, OSError) as error:
        structlog.get_logger().error("failed", action="failed", error=str(error))
        return 1
    return 0


def _create_key(data_dir: Path) -> None:
    """Creates the key pair that signs commands for agents, if it is missing.

    A child process does the work, so that this process needs 2 MB less memory.
    """
    if not (data_dir / "deploy" / signed_command.PUBLIC_NAME).exists():
        if (pid := os.fork()) == 0:
            try:
                signed_command.ensure_key_pair(data_dir)
            finally:
                os._exit(0)  # the parent tries again, and reports the error
        os.waitpid(pid, 0)


def _acquire(lock: FileLock) -> None:
    """Acquires the lock of this agent, and waits while it is held. Raises LockHeldError after a timeout.

    An older process of this agent may still hold the lock if the supervisor of that process has died.
    """
    for _ in range(int(entrypoint.LOCK_WAIT_S / _LOCK_POLL_S)):
        try:
            return lock.acquire()
        except LockHeldError:
            time.sleep(_LOCK_POLL_S)
    return lock.acquire()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
