"""The catalog of released applications, and the status that the host reports."""

from __future__ import annotations

from msgspec.structs import replace

from sixfold import errors
from sixfold.bus import has_changelogs
from sixfold.process import Process
from sixfold_events.types.serverless import ServerlessCatalogChanged, ServerlessObjectChanged, ServerlessStatusChanged
from sixfold_functions.serverless.model import (
    LIVE,
    Alias,
    Application,
    Assignment,
    Controller,
    FunctionStatus,
    Release,
    StoredObject,
    Version,
)
from sixfold_functions.shared.catalog import Change, DirectoryWriter, Entries, Kind, Store, open_writer

APPLICATIONS = Kind("application", Application)
"""By name."""
VERSIONS = Kind("version", Version)
"""By `format_key(application, number)`."""
ALIASES = Kind("alias", Alias)
"""By `format_key(application, name)`."""
RELEASES = Kind("release", Release)
"""By id."""
FUNCTIONS = Kind("function", FunctionStatus)
"""By the function's name."""
CONTROLLERS = Kind("controller", Controller)
"""At most one, with the key `LEADER`."""
LEADER = "leader"
ASSIGNMENTS = Kind("assignment", Assignment)
"""By the name of the Deployment."""
OBJECTS = Kind("object", StoredObject)
"""By digest."""


def format_key(application: str, qualifier: int | str) -> str:
    """Returns the key of a version or an alias."""
    return f"{application}/{qualifier}"


class Catalog(Entries):
    """What should run. The host follows it."""

    kinds = (APPLICATIONS, VERSIONS, ALIASES, RELEASES, CONTROLLERS)

    @property
    def controller(self) -> Controller | None:
        """The only writer of this catalog; None if the applications run on one machine."""
        return self[CONTROLLERS].get(LEADER)

    def get_version(self, application: str, number: int) -> Version | None:
        """Returns a version of an application, with the current secrets; None if it does not exist."""
        version = self[VERSIONS].get(format_key(application, number))
        alias = self.get_alias(application, LIVE)
        return replace(version, secrets=alias.secrets) if version and alias and alias.secrets.names else version

    def get_live_version(self, application: str) -> Version | None:
        """Returns the version that the alias `live` names; None if there is none."""
        alias = self.get_alias(application, LIVE)
        return self.get_version(application, alias.number) if alias else None

    def get_alias(self, application: str, name: str) -> Alias | None:
        """Returns an alias of an application; None if it does not exist."""
        return self[ALIASES].get(format_key(application, name))


class Status(Entries):
    """What runs. Only the host writes it."""

    kinds = (FUNCTIONS, ASSIGNMENTS)


class Objects(Entries):
    """What one machine has in its object store. A controller has no disk."""

    kinds = (OBJECTS,)


class ForeignCatalogError(errors.UsageError):
    """A process of one machine was about to do the work of the controller on Kubernetes."""

    def __init__(self, controller: Controller) -> None:
        super().__init__(
            f"the controller in the Kubernetes namespace {controller.namespace} runs the applications on this bus; "
            "release with `sixfold release --image IMAGE`, and leave serverless out with `sixfold up --only`. That "
            "also holds after the controller was removed, so use another bus for releases on one machine"
        )


class _CatalogStore(Store[Catalog]):
    async def write(self, process: Process, *changes: Change) -> None:
        """Also raises ForeignCatalogError."""
        is_local = isinstance(await process.resources.get(open_writer), DirectoryWriter)
        if changes and is_local and (controller := await find_controller(process)):
            raise ForeignCatalogError(controller)
        await super().write(process, *changes)


STORE = _CatalogStore(ServerlessCatalogChanged, Catalog)
STATUS = Store(ServerlessStatusChanged, Status)
OBJECT_STORE = Store(ServerlessObjectChanged, Objects)
EVENTS = (ServerlessCatalogChanged, ServerlessStatusChanged, ServerlessObjectChanged)


async def find_controller(process: Process) -> Controller | None:
    """Returns the controller on Kubernetes that this bus belongs to, if any. Creates no topic. Raises BusError."""
    if not has_changelogs(process.bus_url) or not await process.require_bus().count_partitions([STORE.topic.name]):
        return None
    return (await STORE.read(process)).controller
