"""Authenticates git requests by access key, and authorizes them with IAM policies.

Actions and ARNs in policies are CodeCommit's, with one addition:

========================  =================================================================================
`codecommit:GitPull`      clone and fetch
`codecommit:GitPush`      push; the condition key `codecommit:References` has the full name of the ref
`codecommit:DeleteBranch` delete a branch or a tag with a push; `GitPush` is needed as well
`sixfold:GitForcePush`    move a tag, or a branch other than by a fast-forward; `GitPush` is needed as well
========================  =================================================================================

The operator may do everything. Source: AWS CodeCommit User Guide, "CodeCommit permissions reference".
"""

from __future__ import annotations

import calendar
import functools
import hmac
import re
import time
from collections.abc import Iterator

from starlette.types import Scope

from sixfold import errors
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.permissions import Permission
from sixfold.gateway.routes import POLICY_KINDS, Signer
from sixfold.machine import clock as clocks
from sixfold.network.credentials import Principal
from sixfold_functions.git import catalog, credential_helper
from sixfold_functions.git.catalog import arn as arn
from sixfold_functions.iam import client as iam

PULL = "codecommit:GitPull"
PUSH = "codecommit:GitPush"
DELETE = "codecommit:DeleteBranch"
FORCE = "sixfold:GitForcePush"
REFERENCES = "codecommit:References"
_UNNAMED_REF = "refs/heads/a ref that no policy names"
ANY_REPOSITORY = arn("*")
KINDS = ("operator", *POLICY_KINDS)
"""Kinds of principals that can have permissions for repositories."""


class ForbiddenError(errors.SixfoldError):
    """The caller's policies do not allow the action."""


class AuditUnavailableError(errors.SixfoldError):
    """The request is rejected because the audit trail cannot record it."""


def declare(*actions: str) -> Permission:
    """Returns the declaration of a route that needs one of `actions` on a repository."""
    return Permission(actions, (ANY_REPOSITORY,))


async def require(call: iam.ApiCall, action: str, repository: str, ref: str = "") -> None:
    """Raises ForbiddenError if `action` is not allowed on the repository and on `ref`. Audits a denial.

    Without `ref`, `codecommit:GitPush` is allowed if the policies allow it for some ref. A push is checked again when
    its refs are known.
    """
    checked_ref = await _find_pushable_ref(call, repository) if action == PUSH and not ref else ref
    context = await _build_context(call, repository, checked_ref)
    try:
        await call.authorize(arn(repository), action=action, context=context, details={"refs": ref} if ref else None)
    except AwsError as error:
        principal = call.call.principal
        assert principal is not None, "ApiCall rejects a call without a caller"
        ref_clause = f" for {ref}" if ref else ""
        raise ForbiddenError(
            f"{principal.kind} {principal.name} is not allowed to do {action} on {arn(repository)}{ref_clause}; "
            "ask an operator to allow it in an IAM policy"
        ) from error


async def is_allowed(call: iam.ApiCall, action: str, repository: str, ref: str) -> bool:
    """Returns whether the policies allow `action` on a ref."""
    return await call.is_allowed(arn(repository), action=action, context=await _build_context(call, repository, ref))


async def record(call: iam.ApiCall, repository: str, rejection: str = "", **details: str) -> None:
    """Writes a fetch, a push or an LFS transfer to the audit trail. Raises AuditUnavailableError.

    `rejection` is the reason if the request is rejected although the policies allow it.
    """
    error = AwsError("AccessDeniedException", rejection) if rejection else None
    try:
        await call.record(error, details, arn(repository))
    except AwsError as failure:
        raise AuditUnavailableError(
            "the request was rejected because the event bus cannot record it in the audit trail; try again"
        ) from failure


async def _build_context(call: iam.ApiCall, repository: str, ref: str) -> dict[str, tuple[str, ...]]:
    if call.session.kind == iam.ROOT:
        return {}
    tags = await catalog.read_tag_keys(call.process, repository, age_s_max=iam.FRESH_S)
    return tags | ({REFERENCES: (ref,)} if ref else {})


async def _find_pushable_ref(call: iam.ApiCall, repository: str) -> str:
    """Returns a ref for which the policies allow a push; empty if they decide without a ref, or allow none."""
    verdict = await call.decide(arn(repository), action=PUSH, context=await _build_context(call, repository, ""))
    if verdict.allowed or verdict.explicit:  # as at AWS, a Deny that matches without a ref stops every push
        return ""
    # A pattern matches itself, so trying each pattern of the policies as a ref shows whether any ref is allowed.
    patterns = iam.list_condition_values(await call.directory(iam.FRESH_S), call.caller, REFERENCES, call.now_s)
    for ref in (_UNNAMED_REF, *patterns):
        if await is_allowed(call, PUSH, repository, ref):
            return ref
    return ""


# Authentication: the user name is an access key id, the password a signature (`credential_helper.py`).

SIGNATURE_AGE_S_MAX = 900
"""Maximum age of a signature. A long clone sends its last request late; AWS also accepts 15 minutes."""
CLOCK_SKEW_S_MAX = 300
_PASSWORD = re.compile(r"(\d{8}T\d{6})Z[0-9a-f]{64}", re.ASCII)
_REPOSITORY = re.compile(
    r"(/(?:git|v1/repos)/[^/]+?)(?:\.git)?/(?:info/refs|git-upload-pack|git-receive-pack|info/lfs/.+)"
)
_SIGNED_SUFFIXES = ("", ".git", ".git/info/lfs")
"""Allowed endings of the signed path. git-lfs adds `.git` to the URL, but not to the path that it signs."""


@functools.cache
def _load_aws_regions() -> tuple[str, ...]:
    import botocore.session  # slow, and our own helper does not need it

    return tuple(botocore.session.Session().get_available_regions("codecommit"))


def iter_regions() -> Iterator[str]:
    """Yields the AWS regions to try when checking a git password.

    The password is an AWS signature, which depends on a region but does not say on which one.
    """
    yield credential_helper.REGION
    yield from _load_aws_regions()


class GitPasswords:
    """Verifies the signatures that git clients send as passwords. The gateway uses it as one of its password checks."""

    def __init__(self, clock: clocks.Clock) -> None:
        self._clock = clock

    async def authenticate(self, user: str, password: str, scope: Scope, signer: Signer) -> Principal | None:
        """Verifies a CodeCommit git password, which is a signature of the repository's path made with an access key.

        Returns the owner of the access key, or None if the password is not valid.
        """
        password_match = _PASSWORD.fullmatch(password)
        path_match = _REPOSITORY.fullmatch(scope["path"])
        if password_match is None or path_match is None:
            return None
        signed_s = _parse_timestamp(password_match[1])
        if signed_s is None or not -CLOCK_SKEW_S_MAX <= self._clock.now() - signed_s <= SIGNATURE_AGE_S_MAX:
            return None
        access_key, _, session_token = user.partition("%")
        credentials = await signer(access_key, session_token or None)
        if credentials is None:
            return None
        secret, principal = credentials
        host = next((value.decode("latin-1") for name, value in scope["headers"] if name == b"host"), "")
        host = host.rpartition(":")[0] or host
        for region in iter_regions():
            for path in (path_match[1] + suffix for suffix in _SIGNED_SUFFIXES):
                expected = credential_helper.create_password(secret, host=host, path=path, at_s=signed_s, region=region)
                if hmac.compare_digest(expected, password):
                    return principal
        return None


def _parse_timestamp(stamp: str) -> int | None:
    try:
        return calendar.timegm(time.strptime(stamp, credential_helper.TIMESTAMP_FORMAT))
    except ValueError:
        return None
