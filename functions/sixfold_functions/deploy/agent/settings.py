"""Settings of an agent: its name, the gateway's address, and its files."""

from __future__ import annotations

from typing import NamedTuple


class Settings(NamedTuple):
    """Settings of one agent. It passes them to its child processes as JSON."""

    instance: str
    """Name of the instance, and of its credential."""
    gateway: str
    """URL, or path of the `gateway.json` that the system writes. The file is read for each request."""
    directory: str
    """Data directory of the agent."""
    credential: str
    """File with the agent's token (mode 0600)."""
    public_key: str
    """PEM file with the public key that verifies commands."""
    ca_file: str = ""
    """PEM file with certificate authorities that verify the gateway, in addition to those of the machine."""
    root: str = "/"
    """The directory that is `/` for the paths of an AppSpec. Only a simulated instance has another one."""
    data_dir: str = ""
    """Data directory of the system if the system runs on this machine. Scripts run in a sandbox without access to it."""
    role_users: tuple[str, ...] = ()
    """The users who have the instance's role, in addition to the agent's own. They need not exist yet."""
    region: str = ""
    """Region of AWS's clients that use the role. By default that in /etc/environment, or else `local`."""
