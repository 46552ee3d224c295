"""The agent as root on a machine of its own: a mount namespace with a private /etc, /opt, /srv, /var and /run."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import re
import shlex
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from tests.cloud.deploy.local_system import System, build_request, hooks, write_files
from tests.conftest import missing
from tests.support import programs
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.machine import platform
from sixfold.publisher import Publisher
from sixfold_events.types.deploy import DeploymentFinished
from sixfold_functions.deploy import client
from sixfold_functions.deploy.instances import registration, signed_command
from sixfold_functions.deploy.revision import bundle
from sixfold_functions.shared.stores import content_store

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
MOUNTS = """set -e
mount -t tmpfs -o mode=755 none /run; cp -a /etc /run/etc; mount --bind /run/etc /etc
mount -t tmpfs -o mode=755 none /srv; mount -t tmpfs -o mode=755 none /var
mkdir -m 755 /run/opt
for tool in /opt/*/; do
  if [ -d "$tool" ] && [ "$tool" != /opt/codedeploy-agent/ ]; then mkdir "/run$tool"; mount --rbind "$tool" "/run$tool"; fi
done
mount --rbind /run/opt /opt
echo ready; read -r end"""
UNIT = "/etc/systemd/system/sixfold-agent.service"
APPSPEC = """version: 0.0
os: linux
files:
  - {source: site, destination: /var/www/html}
  - {source: web.conf, destination: /etc}
permissions:
  - {object: /var/www/html, pattern: "*.html", except: [other.html], type: [file], group: www-data, mode: 640}
  - {object: /var/www/html, type: [directory], owner: www-data}
  - {object: /var/www/html/shared.txt, mode: 640, acls: ["u:www-data:r"]}
hooks:
  AfterInstall:
    - {location: probe.py, runas: daemon}
    - {location: aws.sh, runas: daemon}
  ApplicationStart:
    - {location: start.sh, runas: root}
"""
NGINX = """user www-data; pid /run/web.pid; events {}
http {
  access_log off;
  client_body_temp_path /run/web; proxy_temp_path /run/web; fastcgi_temp_path /run/web;
  uwsgi_temp_path /run/web; scgi_temp_path /run/web;
  server { listen unix:/run/web.sock; root /var/www/html; }
}"""
START = "[[ -e /run/web.pid ]] || nginx -c /etc/web.conf -e /run/web.log >/dev/null 2>&1"
"""It names no interpreter, and needs root's shell."""
AWS_HOOK = """#!/bin/sh -e
root=/opt/codedeploy-agent/deployment-root
revision=$root/$DEPLOYMENT_GROUP_ID/$DEPLOYMENT_ID
[ "$(find "$revision/deployment-archive" -name aws.sh)" -ef "$0" ]
for name in most_recent_install last_successful_install; do
  [ "$(cat "$root/deployment-instructions/${DEPLOYMENT_GROUP_ID}_$name")" = "$revision" ]
done
"""
PROBE = """#!/usr/bin/python3
import os, pathlib
revision = pathlib.Path(__file__).parent
assert revision.is_absolute() and (revision / "site/index.html").read_text()
secrets = [*revision.parent.glob("*.tar.gz"), revision.parent / "logs/scripts.log", revision / "site/secret.key"]
assert len(secrets) == 3
assert not [path for path in [*secrets, "/etc/sixfold-agent/credential"] if os.access(path, os.R_OK)]
names = "HOME", "USER", "LOGNAME", "SHELL", "STAGE"
pathlib.Path("/run/out/environment").write_text(" ".join(os.environ[name] for name in names))
"""


@dataclasses.dataclass
class Machine:
    """The mount namespace of the process `pid`."""

    pid: int

    def path(self, name: str) -> Path:
        return Path(platform.process_path(self.pid, f"root{name}"))

    def build_command(self, *arguments: object) -> list[str]:
        """The umask is one that would hide the files from nginx. systemctl changes files, and starts nothing."""
        shell = "sh", "-c", 'umask 077; SYSTEMD_OFFLINE=1 exec "$@"', "sh"
        return ["nsenter", f"--target={self.pid}", "--mount", *shell, *map(str, arguments)]

    async def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        return await asyncio.to_thread(subprocess.run, self.build_command(*arguments), capture_output=True, text=True)

    async def get(self, name: str) -> str | int:
        """The text that nginx serves, or the status of its error."""
        transport = httpx.AsyncHTTPTransport(uds=str(self.path("/run/web.sock")))
        async with httpx.AsyncClient(transport=transport, timeout=HANG_TIMEOUT_S) as browser:
            response = await browser.get(f"http://web/{name}")
        return response.text if response.is_success else response.status_code


@pytest.fixture
def machine() -> Iterator[Machine]:
    if os.geteuid() != 0 or subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode:
        missing("a machine of its own needs root and mount namespaces")
    if shutil.which("systemd-analyze") is None:
        missing("systemd-analyze is missing; install the package systemd")
    if problem := programs.provide("nginx") or programs.provide("setfacl"):
        missing(problem)
    command = ["unshare", "--mount", "--propagation=private", "sh", "-c", MOUNTS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"ready\n"
        namespace = os.readlink(platform.process_path(holder.pid, "ns/mnt"))
        assert namespace != os.readlink(platform.process_path(os.getpid(), "ns/mnt"))
        try:
            yield Machine(holder.pid)
        finally:
            for pid in platform.process_ids():
                with contextlib.suppress(OSError):
                    if os.readlink(platform.process_path(pid, "ns/mnt")) == namespace:
                        os.kill(pid, signal.SIGKILL)


async def install_service(system: System, machine: Machine) -> list[str]:
    """Returns the command of the service."""
    credential = await registration.register(system.process, "web-1", fleet="production")
    command = [sys.executable, "-m", "sixfold_functions.deploy.agent", "install", "--credential", credential]
    command += ["--gateway", system.url, "--public-key", signed_command.ensure_key_pair(system.data_dir)]
    assert "the service is not installed" in (await machine.run(*command, "--instance=another")).stderr
    assert not machine.path(UNIT).exists()
    without_systemd = await machine.run("env", "SYSTEMD_OFFLINE=0", *command, "--instance=web-1")  # its /run is empty
    assert re.search(f"{UNIT} and /etc/sixfold-agent, .* without `install`", without_systemd.stderr)
    assert (await machine.run(*command, "--instance=web-1")).returncode == 0
    assert (await machine.run("systemctl", "is-enabled", "sixfold-agent")).stdout == "enabled\n"
    result = await machine.run("systemd-analyze", "verify", UNIT)
    assert (result.returncode, [line for line in result.stderr.splitlines() if "sixfold" in line]) == (0, [])
    unit = machine.path(UNIT).read_text()
    assert credential.read_text().strip() not in unit
    assert "\nKillMode=process\n" in unit
    return shlex.split(re.findall(r"^ExecStart=(.*)", unit, re.MULTILINE)[0])


async def deploy(system: System, name: str, directory: Path) -> DeploymentFinished:
    bundle.pack(directory, archive := directory.with_name(f"{name}.tar.gz"))
    artifact = await content_store.get_store(system.process.data_dir).put(client.build_deployment_owner(name), archive)
    await Publisher(system.process.require_bus(), source="/test").publish(build_request(name, artifact))
    return await system.wait_for_finish(name)


async def test_nginx_serves_what_the_installed_service_deploys(
    system: System, machine: Machine, tmp_path: Path
) -> None:
    setup = "mkdir -p /var/lib /var/www/html /srv/storage /run/out; chmod -R 755 /var /srv; chmod 777 /run/out"
    assert (await machine.run("sh", "-ec", f"{setup}; echo 'STAGE=\"live\"' >/etc/environment")).returncode == 0
    write_files(machine.path("/srv/storage"), {"index.html": "uploaded"})
    command = machine.build_command(*await install_service(system, machine))
    environment = {"PATH": f"{os.environ['PATH']}:/usr/sbin"}
    system.agents["web-1"] = await asyncio.create_subprocess_exec(*command, env=environment)
    pages = dict.fromkeys(("index.html", "other.html", "old/a.html", "secret.key", "shared.txt", "private/a"), "one")
    files = {"appspec.yml": APPSPEC, "web.conf": NGINX, "start.sh": START, "probe.py": PROBE, "aws.sh": AWS_HOOK}
    site = write_files(write_files(tmp_path / "revision", files) / "site", pages)
    (site / "secret.key").chmod(0o600)
    (site / "private").chmod(0o700)
    (site / "storage").symlink_to("/srv/storage")

    finished = await deploy(system, "d1", site.parent)
    assert finished.status == "Succeeded", finished.reason
    await eventually(machine.path("/run/web.pid").exists, "nginx runs")
    responses = [await machine.get(name) for name in ("", "old/a.html", "shared.txt", "storage/", "secret.key")]
    assert responses == ["one", "one", "one", "uploaded", 403]
    installed = [machine.path(f"/var/www/html/{name}") for name in (".", "index.html", "other.html", "private")]
    assert [(path.owner(), path.group(), stat.S_IMODE(path.stat().st_mode)) for path in installed] == [
        ("root", "root", 0o755),
        ("root", "www-data", 0o640),
        ("root", "root", 0o644),
        ("www-data", "root", 0o700),
    ]
    assert machine.path("/run/out/environment").read_text() == "/usr/sbin daemon daemon /usr/sbin/nologin live"

    await system.kill_agent("web-1", signal.SIGTERM)  # all that systemd does with KillMode=process
    assert await machine.get("") == "one"
    system.agents["web-1"] = await asyncio.create_subprocess_exec(*command, env=environment)
    shutil.rmtree(site / "old")
    write_files(site, {"index.html": "two"})
    assert (await deploy(system, "d2", site.parent)).status == "Succeeded"
    assert [await machine.get(name) for name in ("", "old/a.html", "storage/")] == ["two", 404, "uploaded"]

    assert (await system.deploy("d3", hooks(AfterInstall="true"))).status == "Succeeded"
    assert list(machine.path("/var/www/html").iterdir()) == []
    assert [machine.path(name).exists() for name in ("/etc/web.conf", "/srv/storage/index.html")] == [False, True]

    shutil.rmtree(machine.path("/opt/codedeploy-agent/deployment-root"))
    write_files(machine.path("/opt/codedeploy-agent"), {"bin/codedeploy-agent": ""})
    assert "because AWS's own agent is installed there" in (await deploy(system, "beside-aws", site.parent)).reason
    assert not machine.path("/opt/codedeploy-agent/deployment-root").exists()

    (site.parent / "probe.py").chmod(0o700)
    assert "probe.py has mode 0700" in (await deploy(system, "d4", site.parent)).reason
