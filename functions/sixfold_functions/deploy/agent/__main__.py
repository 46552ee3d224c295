"""`python -m sixfold_functions.deploy.agent`: runs the deployment agent alone, without the rest of Sixfold."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import socket
import sys
import time

from sixfold_functions.deploy.agent.agent import Agent, StartError
from sixfold_functions.deploy.agent.settings import Settings

_OPTIONS = {
    "--instance": "name of this instance",
    "--gateway": "URL of the gateway, or path of the gateway.json that the system writes",
    "--credential": "file with the agent's token",
    "--public-key": "file with the system's public key (signing.pub)",
}


def main() -> int:
    """Runs until SIGTERM or SIGINT, or installs the service. Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m sixfold_functions.deploy.agent",
        description=__doc__,
    )
    parser.add_argument(
        "action", nargs="?", choices=("run", "install"), help="`install` sets the agent up as a systemd service"
    )
    for option, help_text in _OPTIONS.items():
        parser.add_argument(option, required=True, help=help_text)
    parser.add_argument("--ca-file", default="", help="file with the gateway's certificate authority (ca.pem)")
    parser.add_argument(
        "--role-user",
        action="append",
        default=[],
        metavar="USER",
        help="a user who has the instance's role, in addition to the agent's own; repeatable",
    )
    parser.add_argument(
        "--region", default="", help="region of AWS's clients (default: AWS_REGION in /etc/environment, or else local)"
    )
    parser.add_argument("--directory", default="/var/lib/sixfold-agent", help="data directory (default: %(default)s)")
    parser.add_argument("--root", default="/", help="simulate an instance: install files below this directory")
    options = vars(parser.parse_args())
    action = options.pop("action")
    options["role_users"] = tuple(options.pop("role_user"))
    os.umask(0o022)  # hooks of other users must reach the data directory
    settings = Settings(**options | {name: os.path.realpath(options[name]) for name in ("directory", "root")})
    try:
        if action == "install":
            from sixfold_functions.deploy.agent import systemd  # a waiting agent should be small

            systemd.install(settings)
            sys.stdout.write(f"The agent of {settings.instance} runs. Its log: journalctl --unit {systemd.UNIT.name}\n")
        else:
            _run(settings)
    except (StartError, OSError) as error:
        sys.stderr.write(f"error: {error}\n")
        return 1
    return 0


def _run(settings: Settings) -> None:
    agent = Agent(settings, log=_log, ready=_on_ready)
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: agent.stop())
    agent.run(on_listening=_notify_systemd)


def _notify_systemd() -> None:
    """Lets systemd start the units that come after the agent. Source: sd_notify(3)."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        if address.startswith("@"):  # the abstract namespace
            address = f"\0{address[1:]}"
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier:
            notifier.sendto(b"READY=1", address)


def _on_ready() -> None:
    os.write(sys.stdout.fileno(), b"ready\n")


def _log(level: str, event: str, **fields: object) -> None:
    """Writes a line in the form of the system's logs."""
    line = {"timestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), "level": level, "event": event, **fields}
    os.write(sys.stderr.fileno(), f"{json.dumps(line)}\n".encode())


if __name__ == "__main__":
    sys.exit(main())
