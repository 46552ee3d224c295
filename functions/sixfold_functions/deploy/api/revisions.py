"""CodeDeploy API operations for revisions, and for the GitHub tokens with which revisions are fetched.

The catalog stores the registered revisions. The history of deployments tells when and where each one was used. So
deploying a known revision writes nothing to the catalog.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.deploy import DeploymentChanged
from sixfold_functions.deploy import catalog, client, model
from sixfold_functions.deploy.api.request import Request, to_json
from sixfold_functions.deploy.entries import Application, Revision, RevisionLocation
from sixfold_functions.deploy.revision import uploads
from sixfold_functions.shared import secret_changes
from sixfold_functions.shared.aws.operation import Access, Operation, Result, local_operation

REVISIONS_MAX = 1000
"""Maximum number of registered revisions of an application. Beyond that, the oldest one is removed."""
DESCRIPTION_CHARS_MAX = 512
BATCH_MAX = 25
_MEMBERS: Mapping[str, tuple[str, tuple[str, ...]]] = {
    "S3": ("s3Location", ("bucket", "key", "bundleType")),
    "GitHub": ("gitHubLocation", ("repository", "commitId")),
    "String": ("string", ()),
    "AppSpecContent": ("appSpecContent", ()),
}
"""For each type of revision: the member that describes it, and what that member must have."""
_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")


def validate_location(location: RevisionLocation) -> RevisionLocation:
    """Validates a `RevisionLocation`. Returns a copy with only `revisionType` and the field for that type.

    Raises AwsError if it is incomplete.
    """
    kind = location.get("revisionType", "")
    if kind not in _MEMBERS:
        raise AwsError("InvalidRevisionException", f"The revision needs a revisionType: {', '.join(_MEMBERS)}")
    member, needed = _MEMBERS[kind]
    fields = {name: value for name, value in location.get(member, {}).items() if value}
    if missing := [name for name in needed if name not in fields]:
        raise AwsError("InvalidRevisionException", f"The revision's {member} lacks {', '.join(missing)}")
    if not fields:
        raise AwsError("InvalidRevisionException", "Content and Sha256 value of the string can't both be empty")
    if "content" in fields:
        digest = hashlib.sha256(fields["content"].encode()).hexdigest()
        if fields.setdefault("sha256", digest) != digest:
            raise AwsError("InvalidRevisionException", f"The sha256 does not match the content, which has {digest}")
    return {"revisionType": kind, member: fields}


async def authorize_upload(request: Request, location: RevisionLocation) -> None:
    """Raises AwsError if `location` names an upload that the caller may not read. Deploying it would reveal it."""
    s3_location = location.get("s3Location")
    if s3_location and uploads.is_own_bucket(s3_location["bucket"]):
        await request.authorize(uploads.build_arn(s3_location["bucket"], s3_location["key"]), action="s3:GetObject")


def _hash(location: RevisionLocation) -> str:
    """Returns the hash that identifies a revision. For a revision given as text, only the text's SHA-256 counts."""
    text = location.get("string") or location.get("appSpecContent")
    return hashlib.sha256(json.dumps(text["sha256"] if text else location, sort_keys=True).encode()).hexdigest()[:32]


def format_revision_name(location: RevisionLocation) -> str:
    """Returns a short name of a revision for people: its commit, its ETag, or a hash of its location."""
    name = location.get("gitHubLocation", {}).get("commitId") or location.get("s3Location", {}).get("eTag", "")
    return name.strip('"') if _NAME.fullmatch(name.strip('"')) else _hash(location)[:12]


def get_location(deployment: DeploymentChanged) -> RevisionLocation:
    """Returns where a deployment's revision is stored, as a `RevisionLocation` of the AWS API.

    An uploaded artifact is reported as an object in the S3 bucket `sixfold`.
    """
    if deployment.location:
        return dict(json.loads(deployment.location))
    return build_artifact_location(deployment)


def build_artifact_location(deployment: DeploymentChanged) -> RevisionLocation:
    """Returns the `RevisionLocation` of a deployment's artifact in the bucket `sixfold`, where it never changes."""
    return {"revisionType": "S3", "s3Location": {"bucket": "sixfold", "key": deployment.artifact, "bundleType": "tgz"}}


def find_target_revision(newest_first: Iterable[DeploymentChanged]) -> RevisionLocation | None:
    """Returns the revision of a deployment group's newest successful deployment.

    Rollbacks do not count. Neither do the automatic deployments that bring a new instance up to date.
    """
    succeeded = (
        deployment
        for deployment in newest_first
        if deployment.status == model.SUCCEEDED and not model.is_repair(deployment)
    )
    return next(map(get_location, succeeded), None)


def check_description(request: Request, subject: str) -> None:
    """Raises AwsError if the call's description is too long."""
    if len(request.parameters.get("description", "")) > DESCRIPTION_CHARS_MAX:
        message = f"{subject} description has a maximum length of {DESCRIPTION_CHARS_MAX}"
        raise AwsError("DescriptionTooLongException", message)


def build_revision_key(application: Application, location: RevisionLocation) -> str:
    """Returns the key under which an application's revision is stored: `<application id>/<hash of location>`."""
    return f"{application.id}/{_hash(location)}"


def list_revisions(request: Request, application: Application) -> dict[str, Revision]:
    """Returns the registered revisions of an application, keyed by `<application id>/<hash of location>`."""
    prefix = f"{application.id}/"
    return {key: revision for key, revision in request.catalog.revisions.items() if key.startswith(prefix)}


def build_registration(
    request: Request, application: Application, location: RevisionLocation, description: str | None = None
) -> list[catalog.Change]:
    """Returns the changes that register the revision at `location`, or update its description."""
    key = build_revision_key(application, location)
    others = list_revisions(request, application)
    # The oldest registrations are deleted, so their times must ascend even if the clock goes back.
    register_time = max([request.now_s, *(other.register_time + 0.001 for other in others.values())])
    revision = others.pop(key, Revision(location=location, register_time=register_time))
    if description is not None:
        revision = replace(revision, description=description)
    to_json(revision)
    newest_first = sorted(others, key=lambda other_key: -others[other_key].register_time)
    return [catalog.REVISIONS.put(key, revision), *map(catalog.REVISIONS.delete, newest_first[REVISIONS_MAX - 1 :])]


async def _list_with_usage(request: Request, application: Application) -> dict[str, Result]:
    """Returns the revisions of an application, each as CodeDeploy's `RevisionInfo`, by their key in the catalog.

    Includes revisions that were deployed but never registered.
    """
    history = await client.read_history(request.process)
    revisions: dict[str, Result] = {
        key: {
            "revisionLocation": revision.location,
            "genericRevisionInfo": {
                "registerTime": revision.register_time,
                "description": revision.description,
                "deploymentGroups": [],
            },
        }
        for key, revision in list_revisions(request, application).items()
    }
    keys: dict[str, str] = {}
    for group in request.list_groups(application):
        deployments = history.list_newest_first(group.id)
        for deployment in deployments:
            at_s = deployment.created_at_ms / 1000
            source = deployment.location or deployment.artifact
            if source not in keys:
                location = get_location(deployment)
                keys[source] = build_revision_key(application, location)
                unregistered = {"revisionLocation": location, "genericRevisionInfo": {"deploymentGroups": []}}
                revisions.setdefault(keys[source], unregistered)
            info = revisions[keys[source]]["genericRevisionInfo"]
            for member, pick in (("registerTime", min), ("firstUsedTime", min), ("lastUsedTime", max)):
                info[member] = pick(at_s, info.get(member, at_s))
        if target := find_target_revision(deployments):
            users = revisions[build_revision_key(application, target)]["genericRevisionInfo"]["deploymentGroups"]
            users.append(group.name)
    return revisions


async def _register(request: Request) -> Result:
    check_description(request, "Revision")
    location = validate_location(request.parameters["revision"])
    application = await request.load_application()
    await request.commit(*build_registration(request, application, location, request.parameters.get("description")))
    return {}


async def _get(request: Request) -> Result:
    location = validate_location(request.parameters["revision"])
    application = await request.load_application()
    revision = (await _list_with_usage(request, application)).get(build_revision_key(application, location))
    if revision is None:
        raise AwsError("RevisionDoesNotExistException", "No application revision found for revision.")
    return {
        "applicationName": application.name,
        "revision": revision["revisionLocation"],
        "revisionInfo": revision["genericRevisionInfo"],
    }


async def _get_many(request: Request) -> Result:
    application = await request.load_application()
    if len(request.parameters["revisions"]) > BATCH_MAX:
        raise AwsError("BatchLimitExceededException", f"BatchGet size limit is {BATCH_MAX}")
    keys = dict.fromkeys(
        build_revision_key(application, validate_location(location)) for location in request.parameters["revisions"]
    )
    revisions = await _list_with_usage(request, application)
    return {
        "applicationName": application.name,
        "errorMessage": "",
        "revisions": [revisions[key] for key in keys if key in revisions],
    }


async def _list(request: Request) -> Result:
    application = await request.load_application()
    parameters = request.parameters
    bucket = parameters.get("s3Bucket")
    prefix = parameters.get("s3KeyPrefix", "")
    if prefix and not bucket:
        message = "S3 object key prefix filter specified without specifying bucket name"
        raise AwsError("BucketNameFilterRequiredException", message)
    sign = -1 if parameters.get("sortOrder") == "descending" else 1
    unwanted = {"include": False, "exclude": True}.get(parameters.get("deployed", "ignore"))
    items = []
    for key, revision in (await _list_with_usage(request, application)).items():
        info = revision["genericRevisionInfo"]
        s3_location = revision["revisionLocation"].get("s3Location", {})
        elsewhere = bucket and (
            s3_location.get("bucket") != bucket or not s3_location.get("key", "").startswith(prefix)
        )
        if not elsewhere and bool(info["deploymentGroups"]) is not unwanted:
            at_ms = round(1000 * info.get(parameters.get("sortBy", "registerTime"), 0))
            items.append((f"{10**15 + sign * at_ms:016d}/{key}", revision["revisionLocation"]))
    return request.build_page("revisions", items)


async def _list_tokens(request: Request) -> Result:
    from sixfold_functions.deploy.revision import sources  # an idle gateway does not need its archive and YAML readers

    await request.authorize("*")
    return request.paginate_names("tokenNameList", sources.list_token_names(request.process.data_dir))


async def _delete_token(request: Request) -> Result:
    from sixfold_functions.deploy.revision import sources

    await request.authorize("*")
    await request.commit()
    if request.parameters["tokenName"].lower() in sources.list_token_names(request.process.data_dir):
        sources.delete_token(request.process.data_dir, request.parameters["tokenName"])
        path = sources.get_token_path(request.process.data_dir, request.parameters["tokenName"])
        await secret_changes.announce(request.process, path)
    return request.parameters


@local_operation("PutGitHubAccountToken", Access.LOCKED_WRITE, secrets=("token",))
async def put_token(request: Request, *, name: str, token: str) -> None:
    """Stores the token with which revisions of OWNER or OWNER/REPOSITORY are fetched."""
    from sixfold_functions.deploy.revision import sources

    sources.check_token(request.process.data_dir, name, token)
    await request.commit()
    sources.store_token(request.process.data_dir, name, token)
    await secret_changes.announce(request.process, sources.get_token_path(request.process.data_dir, name))


OPERATIONS: Mapping[str, Operation[Request]] = {
    "RegisterApplicationRevision": Operation(_register, Access.LOCKED_WRITE),
    "GetApplicationRevision": Operation(_get, Access.READ),
    "BatchGetApplicationRevisions": Operation(_get_many, Access.READ),
    "ListApplicationRevisions": Operation(_list, Access.READ),
    "ListGitHubAccountTokenNames": Operation(_list_tokens, Access.READ),
    "DeleteGitHubAccountToken": Operation(_delete_token, Access.LOCKED_WRITE),
}
