"""The HTTP gateway: one ASGI app that authenticates callers and serves the routes of all capabilities.

`routes.py` defines what a capability provides, `app.py` builds the app, `auth.py` authenticates callers.

`server.py` is the gateway's process, and `function_server.py` is the smaller server of `sixfold run --port`. `guard.py`
enforces a route's rules, and `permissions.py` checks that a handler has asked for its declared permission.
`problems.py` formats HTTP errors. `function_monitor.py` reads the reports and lag of functions, `function_status.py`
decides whether they are healthy, `function_problems.py` describes what they fail to do, and `attention.py` builds the
list of all problems.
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
