"""An outgoing webhook: tells Travis about each push. If Travis is away, the call is repeated."""

import os

import httpx

from sixfold import Context, function
from sixfold_events.types.git import NO_COMMIT, GitPushed


@function(on=GitPushed, filter={"value": {"repository": ["shop"], "ref": [{"prefix": "refs/heads/"}]}})
async def notify(push: GitPushed, ctx: Context) -> None:
    if push.new == NO_COMMIT:
        return
    async with httpx.AsyncClient(base_url=os.environ["TRAVIS_URL"], timeout=50) as travis:
        response = await travis.post(
            f"/repo/{push.repository}/requests",
            headers={"Authorization": f"token {os.environ['TRAVIS_TOKEN']}", "Travis-API-Version": "3"},
            json={"request": {"branch": push.ref.removeprefix("refs/heads/"), "sha": push.new}},
        )
    response.raise_for_status()
    ctx.log.info("Travis was notified", commit=push.new)
