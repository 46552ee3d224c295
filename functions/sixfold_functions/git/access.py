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
from collections.abc import Iterator, Sequence

from starlette.types import Scope

from sixfold import clock as clocks
from sixfold import errors
from sixfold.credentials import Principal
from sixfold.gateway.routes import Signer
from sixfold.process import Process
from sixfold_functions.git import catalog, credential_helper
from sixfold_functions.git.catalog import arn as arn
from sixfold_functions.iam import client as iam

PULL, PUSH, DELETE, FORCE = (
    "codecommit:GitPull",
    "codecommit:GitPush",
    "codecommit:DeleteBranch",
    "sixfold:GitForcePush",
)
REFERENCES = "codecommit:References"
_UNNAMED_REF = "refs/heads/a ref that no policy names"
KINDS = ("operator", "user", "role", "federated")
"""Kinds of principals that can have permissions for repositories."""


class ForbiddenError(errors.SixfoldError):
    """The caller's policies do not allow the action."""


class GitPermissions:
    """Checks git operations against the caller's IAM policies."""

    def __init__(self, process: Process) -> None:
        self._process = process

    async def require(
        self, principal: Principal | None, action: str, repository: str, refs: Sequence[str] = ()
    ) -> None:
        """Raises ForbiddenError if `action` is not allowed on the repository, or on one of `refs`.

        Without `refs`, `codecommit:GitPush` is allowed if the policies allow it for some ref. A push is checked
        again when its refs are known.
        """
        for ref in refs or ("",):
            if not await self.is_allowed(principal, action, repository, ref):
                ref_clause = f" for {ref}" if ref else ""
                caller = f"{principal.kind} {principal.name}" if principal else "an anonymous caller"
                raise ForbiddenError(
                    f"{caller} is not allowed to do {action} on {arn(repository)}{ref_clause}; ask an operator to allow it in an IAM policy"
                )

    async def is_allowed(self, principal: Principal | None, action: str, repository: str, ref: str = "") -> bool:
        """Returns whether the policies allow `action`.

        A push without `ref` is allowed if the policies allow it for some ref.
        """
        session = None if principal is None else principal.session
        if not isinstance(session, iam.Session):
            return principal is not None and principal.kind == "operator"
        directory = await iam.read_directory(self._process, age_s_max=iam.FRESH_S)
        tags = await catalog.read_tag_keys(self._process, repository, age_s_max=iam.FRESH_S)
        now_s = self._process.clock.now()
        permits = functools.partial(iam.permits, directory, session, action, arn(repository), now_s=now_s)
        verdict = permits(tags | ({REFERENCES: (ref,)} if ref else {}))
        # As at AWS, a Deny that matches without a ref stops every push.
        if verdict.allowed or verdict.explicit or ref or action != PUSH:
            return verdict.allowed
        # A pattern matches itself, so trying each pattern of the policies as a ref shows whether any ref is allowed.
        samples = (_UNNAMED_REF, *iam.list_condition_values(directory, session, REFERENCES, now_s))
        return any(permits({**tags, REFERENCES: (sample_ref,)}).allowed for sample_ref in samples)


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
        password_match, path_match = _PASSWORD.fullmatch(password), _REPOSITORY.fullmatch(scope["path"])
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
