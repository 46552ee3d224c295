"""The text `KIND:NAME` by which events and reflogs name a caller, and the ARN that it stands for."""

from __future__ import annotations

from sixfold.network.credentials import Principal
from sixfold_functions.iam.directory import ACCOUNT, ROOT_ARN
from sixfold_functions.iam.tokens import sessions


def format_actor(principal: Principal | None) -> str:
    """Returns `operator:NAME`, `user:[PATH/]NAME`, `role:ROLE/SESSION` or `federated:NAME`; empty without a caller."""
    if principal is None:
        return ""
    session = principal.session
    if isinstance(session, sessions.Session) and session.kind == sessions.USER:
        return f"{principal.kind}:{session.path.removeprefix('/')}{principal.name}"
    return f"{principal.kind}:{principal.name}"


def to_actor_arn(actor: str) -> str:
    """Returns the caller's ARN for a result of `format_actor`; empty for one outside IAM, such as `github:ann`."""
    kind, _, name = actor.partition(":")
    arns = {
        "operator": ROOT_ARN,
        sessions.USER: f"arn:aws:iam::{ACCOUNT}:user/{name}",
        sessions.ROLE: f"arn:aws:sts::{ACCOUNT}:assumed-role/{name}",
        sessions.FEDERATED: f"arn:aws:sts::{ACCOUNT}:federated-user/{name}",
    }
    return arns.get(kind, "")
