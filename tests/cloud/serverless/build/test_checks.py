"""The checks before a release, in the sandbox. test_compatibility.py has the rules for schemas, topics and runs."""

from __future__ import annotations

import re

import pytest
from tests.support.projects import LOCAL_INDEX, build_wheel, store_version

from sixfold.process import Process
from sixfold_functions.serverless import catalog, changes
from sixfold_functions.serverless.build import installation
from sixfold_functions.serverless.host import checks
from sixfold_functions.serverless.model import LIVE, Application, CheckResult, Declaration
from sixfold_functions.serverless.requests import checking

APP = """\
import asyncio, os
from typing import Annotated
from sixfold import Context, Event, Field, Run, function, workflow
{prelude}
class OrderPlaced(Event, key="order_id"):
    order_id: str
    {field}

def open_database():
    yield {resource}

@function(on=OrderPlaced, name="{name}", resources=open_database, workers=(0, 3), key_by={{OrderPlaced: "customer"}})
async def count(order: OrderPlaced, ctx: Context) -> None: ...

@workflow()
async def fulfil(order: OrderPlaced, run: Run) -> None: ...
"""
CREATE_TOPIC = """
from sixfold.bus import TopicSpec, open_bus
async def create():
    async with open_bus() as bus:
        await bus.create_topics([TopicSpec(name="count.dlq")])
asyncio.run(create())
"""


def build_app(*, prelude: str = "", resource: str = "1", name: str = "count", field: str = "customer: str") -> str:
    return APP.format(prelude=prelude, resource=resource, name=name, field=field)


def get_problems(checked: checking.Checked) -> dict[str, str]:
    return {result.name: "\n".join(result.problems) for result in checked.results if result.problems}


async def test_good_code_gets_its_declarations_and_keeps_other_applications_out(process: Process) -> None:
    files: dict[str, str | bytes] = {
        **build_wheel("greeting", "1.0"),
        "requirements.txt": f"{LOCAL_INDEX}greeting",
        "src/shop/__init__.py": "",
        "src/shop/app.py": build_app(prelude="import greeting; print('output is ignored')"),
    }
    results: list[CheckResult] = []

    async def on_result(result: CheckResult) -> None:
        results.append(result)

    await catalog.STORE.read(process)
    topics = await process.require_bus().topics()
    candidate = await store_version(process, files, entry_point="src/shop/app.py")
    checked = await checks.check(process, candidate, None, on_result)
    assert get_problems(checked) == {}
    assert [result.name for result in results] == [
        *("dependencies", "code", "names", "permissions", "resources", "schemas", "topics", "functions", "workflows")
    ]
    assert results[0].detail == "1 package from requirements.txt"
    declarations = {declaration.name: declaration for declaration in checked.version.declarations}
    assert set(declarations) == {"count", "count.key-by", "fulfil", "fulfil.route"}
    assert declarations["count"] == Declaration(
        name="count", topics=("count.by-key",), workers_min=0, workers_max=3, dead_letter_topic="count.dlq"
    )
    assert await process.require_bus().topics() == topics
    assert await process.require_bus().groups() == []

    application = Application(name="shop", id=candidate.application_id, kind="module", created_at_ms=0)
    await catalog.STORE.write(process, *changes.publish_version(application, checked.version).changes)
    alias = changes.move_alias(await catalog.STORE.read(process), "shop", LIVE, 1)
    await catalog.STORE.write(process, changes.put_alias(alias))
    source = build_app(name="pipeline.advance")
    problems = get_problems(
        await checks.check(process, await store_version(process, {"app.py": source}, application="b"), None)
    )
    assert "Sixfold has a function pipeline.advance; rename yours with name= (app.py:12)" in problems["names"]
    assert "the application shop has a function fulfil; rename yours with name= (app.py:15)" in problems["names"]
    assert list(problems) == ["names"], "the code must not read the tables of these functions"

    source = build_app(name="other", resource="os.environ['URL']", field="customer: int")
    source = source.replace("@workflow()", "@workflow(name='ship', emits=[OrderPlaced])")
    problems = get_problems(
        await checks.check(process, await store_version(process, {"app.py": source}, application="b"), None)
    )
    assert problems["resources"] == "cannot open the resource open_database: KeyError: 'URL' (app.py:10)"
    assert "the application shop cannot read the new events: customer is long" in problems["schemas"]


@pytest.mark.parametrize(
    ("files", "name", "message"),
    [
        ({"requirements.txt": "--no-index\nabsent"}, "dependencies", "absent was not found"),
        ({"app.py": build_app(prelude="import pytest")}, "code", r"No module named 'pytest' \(app.py:4\); released"),
        ({"app.py": build_app(prelude=CREATE_TOPIC)}, "code", "not authorized to change the bus during the checks"),
        ({"app.py": ""}, "code", "app.py: contains no function"),
        ({"app.py": build_app(resource="os._exit(3)")}, "resources", "the process has ended with exit code 3"),
        (
            {"app.py": build_app(prelude="import sqlite3", resource="sqlite3.connect('absent/shop.db')")},
            "resources",
            "unable to open database file.*directory of released code is read-only",
        ),
    ],
)
async def test_a_failure_says_why(process: Process, files: dict[str, str], name: str, message: str) -> None:
    checked = await checks.check(process, await store_version(process, files), None)
    assert list(get_problems(checked)) == [name]
    assert re.search(message, get_problems(checked)[name])
    assert checked.version.declarations == ()


@pytest.mark.slow
async def test_an_import_that_does_not_end_is_stopped(process: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    # The limit of the whole process stays as in production. It includes the start, which can take more than a second.
    process_timeout_s = 2 * checking.IMPORT_TIMEOUT_S
    monkeypatch.setattr(checking, "compute_timeout_s", lambda _request: process_timeout_s)
    monkeypatch.setattr(checking, "IMPORT_TIMEOUT_S", 1.0)
    version = await store_version(process, {"app.py": "import time\ntime.sleep(600)"})
    problems = get_problems(await checks.check(process, version, None))
    assert problems["code"].startswith("the import did not end within 1 s")


@pytest.mark.slow
async def test_code_with_encrypted_fields_gets_the_client_of_kms(process: Process) -> None:
    source = build_app(field='customer: str\n    card: Annotated[str, Field(encrypted=True, key="alias/cards")]')
    source = source.partition("@workflow")[0]
    checked = await checks.check(process, await store_version(process, {"app.py": source}), None)
    assert get_problems(checked) == {}
    assert (await installation.read_lock(process, checked.version)).extras == ("services",)
