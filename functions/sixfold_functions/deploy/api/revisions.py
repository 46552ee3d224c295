"""CodeDeploy API operations for revisions, and for the GitHub tokens with which revisions are fetched.

The catalog stores the registered revisions. The history of deployments tells when and where each one was used. So
deploying a known revision writes nothing to the catalog.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Mapping

from sixfold.gateway.aws.service import AwsError
from sixfold_events.types.deploy import DeploymentChanged
from sixfold_functions.deploy import catalog, client, model
from sixfold_functions.deploy.api.request import Operation, Request, Result, encoded
from sixfold_functions.deploy.catalog import Document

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


def checked(given: Document) -> Document:
    """Validates a `RevisionLocation`. Returns a copy with only `revisionType` and the field for that type.

    Raises AwsError if it is incomplete.
    """
    kind = given.get("revisionType", "")
    if kind not in _MEMBERS:
        raise AwsError("InvalidRevisionException", f"The revision needs a revisionType: {', '.join(_MEMBERS)}")
    member, needed = _MEMBERS[kind]
    place = {name: value for name, value in given.get(member, {}).items() if value}
    if missing := [name for name in needed if name not in place]:
        raise AwsError("InvalidRevisionException", f"The revision's {member} lacks {', '.join(missing)}")
    if not place:
        raise AwsError("InvalidRevisionException", "Content and Sha256 value of the string can't both be empty")
    if "content" in place:
        digest = hashlib.sha256(place["content"].encode()).hexdigest()
        if place.setdefault("sha256", digest) != digest:
            raise AwsError("InvalidRevisionException", f"The sha256 does not match the content, which has {digest}")
    return {"revisionType": kind, member: place}


def _hash(location: Document) -> str:
    """Returns the hash that identifies a revision. For a revision given as text, only the text's SHA-256 counts."""
    text = location.get("string") or location.get("appSpecContent")
    return hashlib.sha256(json.dumps(text["sha256"] if text else location, sort_keys=True).encode()).hexdigest()[:32]


def name_of(location: Document) -> str:
    """Returns a short name of a revision for people: its commit, its ETag, or a hash of its location."""
    given = location.get("gitHubLocation", {}).get("commitId") or location.get("s3Location", {}).get("eTag", "")
    return given.strip('"') if _NAME.fullmatch(given.strip('"')) else _hash(location)[:12]


def location_of(deployment: DeploymentChanged) -> Document:
    """Returns where a deployment's revision is stored, as a `RevisionLocation` of the AWS API.

    An uploaded artifact is reported as an object in the S3 bucket `sixfold`.
    """
    if deployment.location:
        return dict(json.loads(deployment.location))
    return artifact_location_of(deployment)


def artifact_location_of(deployment: DeploymentChanged) -> Document:
    """Returns the `RevisionLocation` of a deployment's artifact in the bucket `sixfold`, where it never changes."""
    return {"revisionType": "S3", "s3Location": {"bucket": "sixfold", "key": deployment.artifact, "bundleType": "tgz"}}


def target_of(newest_first: Iterable[DeploymentChanged]) -> Document | None:
    """Returns the revision of a deployment group's newest successful deployment.

    Rollbacks do not count. Neither do the automatic deployments that bring a new instance up to date.
    """
    good = (each for each in newest_first if each.status == model.SUCCEEDED and not is_repair(each))
    return next(map(location_of, good), None)


def is_repair(deployment: DeploymentChanged) -> bool:
    """Returns whether a deployment is a repair: a rollback, or a deployment to instances that joined the group."""
    return deployment.creator == model.JOIN or deployment.creator.startswith(model.ROLLBACK)


def check_description(request: Request, what: str) -> None:
    """Raises AwsError if the call's description is too long."""
    if len(request.given.get("description", "")) > DESCRIPTION_CHARS_MAX:
        message = f"{what} description has a maximum length of {DESCRIPTION_CHARS_MAX}"
        raise AwsError("DescriptionTooLongException", message)


def key_of(application: Document, location: Document) -> str:
    """Returns the key under which an application's revision is stored: `<application id>/<hash of location>`."""
    return f"{application['applicationId']}/{_hash(location)}"


def of(request: Request, application: Document) -> dict[str, Document]:
    """Returns the registered revisions of an application, keyed by `<application id>/<hash of location>`."""
    prefix = f"{application['applicationId']}/"
    return {key: each for key, each in request.known.all("revision").items() if key.startswith(prefix)}


def registration(request: Request, application: Document, location: Document, **info: str) -> list[catalog.Change]:
    """Returns the changes to the deployment catalog that register the revision at `location`.

    `info` has fields of the revision's `genericRevisionInfo`. If the revision is already registered, they are updated.
    """
    key, stored = key_of(application, location), of(request, application)
    before = stored.pop(key, {"revisionLocation": location, "genericRevisionInfo": {"registerTime": request.now_s}})
    document = {**before, "genericRevisionInfo": {**before["genericRevisionInfo"], **info}}
    encoded(document)
    newest_first = sorted(stored, key=lambda each: -stored[each]["genericRevisionInfo"]["registerTime"])
    return [("revision", key, document), *(("revision", each, None) for each in newest_first[REVISIONS_MAX - 1 :])]


async def _application(request: Request) -> Document:
    await request.allow_application(request.given["applicationName"])
    return request.application(request.given["applicationName"])


async def _with_use(request: Request, application: Document) -> dict[str, Document]:
    """Returns the revisions of an application, each as CodeDeploy's `RevisionInfo`, by their key in the catalog.

    Includes revisions that were deployed but never registered.
    """
    history = await client.history(request.process)
    found = {
        key: {**each, "genericRevisionInfo": {**each["genericRevisionInfo"], "deploymentGroups": []}}
        for key, each in of(request, application).items()
    }
    keys: dict[str, str] = {}
    for group in request.groups_of(application):
        deployments = history.newest_first(group["deploymentGroupId"])
        for each in deployments:
            at_s, place = each.created_at_ms / 1000, each.location or each.artifact
            if place not in keys:
                location = location_of(each)
                keys[place] = key_of(application, location)
                unregistered = {"revisionLocation": location, "genericRevisionInfo": {"deploymentGroups": []}}
                found.setdefault(keys[place], unregistered)
            info = found[keys[place]]["genericRevisionInfo"]
            for member, pick in (("registerTime", min), ("firstUsedTime", min), ("lastUsedTime", max)):
                info[member] = pick(at_s, info.get(member, at_s))
        if target := target_of(deployments):
            users = found[key_of(application, target)]["genericRevisionInfo"]["deploymentGroups"]
            users.append(group["deploymentGroupName"])
    return found


async def _register(request: Request) -> Result:
    application = await _application(request)
    check_description(request, "Revision")
    info = {"description": request.given["description"]} if "description" in request.given else {}
    await request.commit(*registration(request, application, checked(request.given["revision"]), **info))
    return {}


async def _get(request: Request) -> Result:
    application = await _application(request)
    found = (await _with_use(request, application)).get(key_of(application, checked(request.given["revision"])))
    if found is None:
        raise AwsError("RevisionDoesNotExistException", "No application revision found for revision.")
    return {**application, "revision": found["revisionLocation"], "revisionInfo": found["genericRevisionInfo"]}


async def _get_many(request: Request) -> Result:
    application = await _application(request)
    if len(request.given["revisions"]) > BATCH_MAX:
        raise AwsError("BatchLimitExceededException", f"BatchGet size limit is {BATCH_MAX}")
    keys = dict.fromkeys(key_of(application, checked(each)) for each in request.given["revisions"])
    found = await _with_use(request, application)
    return {**application, "errorMessage": "", "revisions": [found[key] for key in keys if key in found]}


async def _list(request: Request) -> Result:
    application, given = await _application(request), request.given
    bucket, prefix = given.get("s3Bucket"), given.get("s3KeyPrefix", "")
    if prefix and not bucket:
        message = "S3 object key prefix filter specified without specifying bucket name"
        raise AwsError("BucketNameFilterRequiredException", message)
    sign = -1 if given.get("sortOrder") == "descending" else 1
    unwanted = {"include": False, "exclude": True}.get(given.get("deployed", "ignore"))
    items = []
    for key, each in (await _with_use(request, application)).items():
        info, place = each["genericRevisionInfo"], each["revisionLocation"].get("s3Location", {})
        elsewhere = bucket and (place.get("bucket") != bucket or not place.get("key", "").startswith(prefix))
        if not elsewhere and bool(info["deploymentGroups"]) is not unwanted:
            at_ms = round(1000 * info.get(given.get("sortBy", "registerTime"), 0))
            items.append((f"{10**15 + sign * at_ms:016d}/{key}", each["revisionLocation"]))
    return request.page("revisions", items)


async def _list_tokens(request: Request) -> Result:
    from sixfold_functions.deploy.revision import sources  # an idle gateway does not need its archive and YAML readers

    await request.allow("*")
    return request.page_of_names("tokenNameList", sources.token_names(request.process.data_dir))


async def _delete_token(request: Request) -> Result:
    from sixfold_functions.deploy.revision import sources

    await request.allow("*")
    await request.commit()
    if request.given["tokenName"].lower() in sources.token_names(request.process.data_dir):
        sources.delete_token(request.process.data_dir, request.given["tokenName"])
    return request.given


OPERATIONS: Mapping[str, Operation] = {
    "RegisterApplicationRevision": _register,
    "GetApplicationRevision": _get,
    "BatchGetApplicationRevisions": _get_many,
    "ListApplicationRevisions": _list,
    "ListGitHubAccountTokenNames": _list_tokens,
    "DeleteGitHubAccountToken": _delete_token,
}
