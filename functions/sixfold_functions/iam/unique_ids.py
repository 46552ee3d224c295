"""The ids by which stored references identify a caller."""

from __future__ import annotations

from sixfold.network.credentials import Principal
from sixfold_events.unique_ids import NO_PRINCIPAL, PrincipalId, SessionId
from sixfold_functions.iam.directory import ACCOUNT
from sixfold_functions.iam.tokens import sessions


def get_principal_id(principal: Principal | None) -> PrincipalId:
    """Returns the unique id of the user, role or operator behind a caller; empty if IAM does not know the caller.

    A federated user has the id of the user or operator who created the session.
    """
    if principal is None:
        return NO_PRINCIPAL
    if isinstance(principal.session, sessions.Session):
        return PrincipalId(principal.session.principal_id or ACCOUNT)
    return PrincipalId(ACCOUNT) if principal.kind == "operator" else NO_PRINCIPAL


def get_session_id(session: sessions.Session) -> SessionId:
    """Returns an id that tells callers apart as their ARNs do, and that a rename does not change."""
    principal_id = session.principal_id or ACCOUNT
    has_session_name = session.kind in (sessions.ROLE, sessions.FEDERATED)
    return SessionId(f"{principal_id}:{session.name}" if has_session_name else principal_id)
