"""HTTP routes of the git capability: smart HTTP and LFS for each repository, code review, and the SSH server's address.

Source of the paths: git's `gitprotocol-http`; `/v1/repos` is AWS CodeCommit's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from sixfold import errors
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.gateway import Gateway, Route
from sixfold.gateway.permissions import NoPermission
from sixfold_functions.git import client
from sixfold_functions.git.access import KINDS, GitPasswords
from sixfold_functions.git.api.service import CODECOMMIT
from sixfold_functions.git.maintenance.maintenance import RepositoryMaintenance, open_maintenance
from sixfold_functions.git.maintenance.pruner import Pruner
from sixfold_functions.git.pushes import recovery
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.git.review import routes as review
from sixfold_functions.git.settings import GitSettings
from sixfold_functions.git.transport.lfs_api import LfsApi
from sixfold_functions.git.transport.service import GitService
from sixfold_functions.git.transport.smart_http import SmartHttp
from sixfold_functions.git.transport.ssh_access import LfsTokens
from sixfold_functions.git.transport.ssh_listener import SshListener
from sixfold_functions.shared.aws import frame

PREFIXES = ("/git/{repository}", "/v1/repos/{repository}")


def routes(gateway: Gateway, settings: GitSettings | None = None) -> Sequence[Route]:
    """Returns git's HTTP routes. Makes repository maintenance and the SSH server start and stop with the gateway."""
    process = gateway.process
    git_settings = settings or GitSettings()
    repositories = client.GitRepositories(process.data_dir, git_settings)
    event_publisher = PushEventPublisher(repositories, process.require_bus(), process.clock)
    maintenance = RepositoryMaintenance(repositories, event_publisher, process.clock)
    process.resources.provide(open_maintenance, maintenance)
    service = GitService(process, repositories, maintenance)
    ssh = SshListener(process, service, gateway.url)
    gateway.passwords.extend((GitPasswords(process.clock).authenticate, LfsTokens(process).authenticate))
    frame.serve(gateway, CODECOMMIT)
    tasks: list[asyncio.Task[None]] = []

    async def maintain() -> None:
        await recovery.wait_until_compared(process)
        await maintenance.run()

    async def start() -> None:
        tasks.append(asyncio.create_task(maintain(), name="git.sweep"))
        tasks.append(asyncio.create_task(Pruner(process, repositories).run(), name="git.prune"))
        tasks.append(asyncio.create_task(ssh.run(), name="git.ssh"))

    async def stop() -> None:
        await cancel_and_wait(*tasks, reraise=True)

    gateway.on_start.append(start)
    gateway.on_stop.append(stop)

    async def describe_ssh_server(_: Request) -> Response:
        try:
            description = await ssh.describe()
        except errors.SixfoldError as error:
            return JSONResponse({"error": str(error)}, status_code=503)
        missing = {
            "error": "no user has an SSH key, so the SSH server is off; add one: sixfold git ssh-keys add USER FILE"
        }
        return JSONResponse(description or missing, status_code=200 if description else 404)

    http = SmartHttp(service)
    lfs = LfsApi(service)
    return [
        Route(
            path="/git-ssh",
            endpoint=describe_ssh_server,
            allow=KINDS,
            permission=NoPermission("the SSH server tells its address and host key to every client"),
        ),
        *review.routes(gateway),
        *(route for prefix in PREFIXES for route in (*http.routes(prefix), *lfs.routes(prefix))),
    ]
