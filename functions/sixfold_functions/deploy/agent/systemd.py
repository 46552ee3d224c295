"""Installs the agent as a systemd service. Sources: systemd.service(5), systemd.kill(5), systemd.syntax(7)."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from sixfold.files import private_files
from sixfold_functions.deploy.agent.agent import StartError, check_settings
from sixfold_functions.deploy.agent.gateway_client import Connection, GatewayError
from sixfold_functions.deploy.agent.settings import Settings

UNIT = Path("/etc/systemd/system/sixfold-agent.service")
CONFIGURATION_DIRECTORY = Path("/etc/sixfold-agent")
"""Has copies of the credential, the public key and the certificate authority. Only root can enter it."""
_FILE_NAMES = {"credential": "credential", "public_key": "signing.pub", "ca_file": "ca.pem"}
_UNIT_TEXT = """\
# Written by `python -m sixfold_functions.deploy.agent install`. Make changes with `systemctl edit sixfold-agent`.
[Unit]
Description=Sixfold: deployment agent
Wants=network-online.target
After=network-online.target

[Service]
# Units with After=sixfold-agent.service start when they can get the instance's role.
Type=notify
ExecStart={command}
Restart=always
RestartSec=5
# What a hook starts in the background stays in this unit. It must outlive the agent, and not end it.
KillMode=process
OOMPolicy=continue
TasksMax=infinity
# No sandbox: a deployment may change anything on the machine.

[Install]
WantedBy=multi-user.target
"""


def install(settings: Settings) -> None:
    """Copies the agent's files to /etc, writes the unit, and enables and restarts it. Raises StartError and OSError.

    Changes nothing unless the gateway accepts the credential. A second call replaces the settings of the first.
    """
    if os.geteuid() != 0:
        raise StartError("only root can install a service; run the command with sudo")
    if shutil.which("systemctl") is None:
        raise StartError("found no systemctl; let this machine's service manager run the command without `install`")
    if not settings.gateway.startswith(("http://", "https://")):
        raise StartError(f"expected a URL in --gateway, found {settings.gateway!r}")
    check_settings(settings)
    try:
        Connection(settings).poll_commands(-1, 0, [])
        private_files.make_directory(CONFIGURATION_DIRECTORY)
        copies: dict[str, Any] = {}
        for field, name in _FILE_NAMES.items():
            if source := getattr(settings, field):
                private_files.replace(CONFIGURATION_DIRECTORY / name, Path(source).read_bytes())
                copies[field] = str(CONFIGURATION_DIRECTORY / name)
        private_files.replace(UNIT, _build_unit(settings._replace(**copies)).encode())
    except (GatewayError, private_files.PrivateFileError) as error:
        raise StartError(f"the service is not installed: {error}") from error
    UNIT.chmod(0o644)
    for arguments in (["daemon-reload"], ["enable", UNIT.name], ["restart", UNIT.name]):
        result = subprocess.run(["systemctl", *arguments], capture_output=True, text=True, check=False)
        if result.returncode:
            raise StartError(
                f"`systemctl {' '.join(arguments)}` failed: {result.stderr.strip()}\n"
                f"{UNIT} and {CONFIGURATION_DIRECTORY}, which has a copy of the credential, were written. If systemd "
                "does not run here, delete both, and let this machine's service manager run the command without `install`"
            )


def _build_unit(settings: Settings) -> str:
    values = settings._replace(role_users=())._asdict()
    options = [f"--{name.replace('_', '-')}={value}" for name, value in values.items() if value]
    options += [f"--role-user={user}" for user in settings.role_users]
    words = [sys.executable, "-P", "-m", "sixfold_functions.deploy.agent", *options]
    # systemd reads strings with the escapes of C, and expands % and $ in them.
    command = " ".join(json.dumps(word, ensure_ascii=False) for word in words)
    return _UNIT_TEXT.format(command=command.replace("%", "%%").replace("$", "$$"))
