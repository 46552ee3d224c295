"""Events of released functions: their catalog, and the status that the host reports."""

from __future__ import annotations

from sixfold_events.classes.event import Event


class ServerlessCatalogChanged(Event, topic="serverless.catalog", key="entry"):
    """An application, a version, an alias or a release was stored or deleted."""

    entry: str
    """`<kind>/<key>`."""
    document: str
    """The entry as JSON; empty if it was deleted."""
    previous: str = ""
    """The entry before this change; empty if it is new."""


class ServerlessStatusChanged(Event, topic="serverless.status", key="entry"):
    """The host has started or stopped workers of a released function."""

    entry: str
    """`<kind>/<key>`."""
    document: str
    """The entry as JSON; empty if it was deleted."""
    previous: str = ""
    """The entry before this change; empty if it is new."""


class ServerlessObjectChanged(Event, topic="serverless.objects", key="entry"):
    """The controller on Kubernetes has stored or deleted the manifest of a version, or the offsets of a release."""

    entry: str
    """`<kind>/<key>`."""
    document: str
    """The entry as JSON; empty if it was deleted."""
    previous: str = ""
    """The entry before this change; empty if it is new."""


class ReleaseRequested(Event, topic="serverless.releases", key="release_id", type="serverless.release.requested"):
    """A release or a rollback was requested. It starts a run of the workflow `serverless.release`."""

    release_id: str
    plan: str
    """What to release and how, as JSON."""
