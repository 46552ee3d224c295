"""The HTTP gateway: one ASGI app that authenticates callers and serves the routes of all capabilities.

`routes.py` defines what a capability provides, `app.py` builds the app, `auth.py` authenticates callers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from sixfold.gateway.routes import Gateway, Route
    from sixfold.network.credentials import Principal

__all__ = ["Gateway", "Principal", "Route"]


def __getattr__(name: str) -> Any:
    """Imports the names in `__all__` at first use, because they need Starlette.

    The command line uses other modules of this package and must start fast.
    """
    if name in __all__:
        from sixfold.gateway import routes

        return getattr(routes, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
