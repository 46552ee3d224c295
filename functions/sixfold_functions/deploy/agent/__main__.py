"""`python -m sixfold_functions.deploy.agent`: runs the deployment agent alone, without the rest of Sixfold."""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time

from sixfold_functions.deploy.agent.agent import Agent, StartError
from sixfold_functions.deploy.agent.settings import Settings

_OPTIONS = {
    "--instance": "name of this instance",
    "--gateway": "URL of the gateway, or path of the gateway.json that the system writes",
    "--directory": "data directory of the agent",
    "--credential": "file with the agent's token",
    "--public-key": "file with the system's public key (signing.pub)",
}


def main() -> int:
    """Runs until SIGTERM or SIGINT. Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m sixfold_functions.deploy.agent",
        description=__doc__,
    )
    for option, help_text in _OPTIONS.items():
        parser.add_argument(option, required=True, help=help_text)
    parser.add_argument("--ca-file", default="", help="file with the gateway's certificate authority (ca.pem)")
    settings = Settings(**vars(parser.parse_args()))
    agent = Agent(settings._replace(directory=os.path.abspath(settings.directory)), log=_log, ready=_on_ready)
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: agent.stop())
    try:
        agent.run()
    except (StartError, OSError) as error:
        sys.stderr.write(f"error: {error}\n")
        return 1
    return 0


def _on_ready() -> None:
    os.write(sys.stdout.fileno(), b"ready\n")


def _log(level: str, event: str, **fields: object) -> None:
    """Writes a line in the form of the system's logs."""
    line = {"timestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), "level": level, "event": event, **fields}
    os.write(sys.stderr.fileno(), f"{json.dumps(line)}\n".encode())


if __name__ == "__main__":
    sys.exit(main())
