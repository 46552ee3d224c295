"""Mistakes in the declaration of a service are rejected with a message that names it."""

from __future__ import annotations

import re
import sys
import types
from pathlib import Path
from typing import Any

import pytest

from sixfold import Context, Event, Run, function, service, user_code, workflow
from sixfold.capability import Capability, CapabilityError
from sixfold.catalog import Catalog
from sixfold.services import ServiceDefinitionError


class PageIndexed(Event, topic="search.pages"):
    url: str


async def idle(process: object) -> None: ...


async def handle(event: PageIndexed, ctx: Context) -> None: ...


def block(process: object) -> None: ...


@pytest.mark.parametrize(
    ("run", "options", "message"),
    [
        (block, {}, "expected `async def`"),
        (handle, {}, "expected (process)"),
        (idle, {"reads": "two words"}, "reads= contains 'two words'"),
        (idle, {"writes": [int]}, "writes= contains <class 'int'>"),
        (idle, {"options": "shard", "instances": [{"shard": 1}]}, "expected a string"),
        (idle, {"instances": [{"shard": "1"}]}, "add it to options="),
        (idle, {"options": "shard", "instances": {"shard": "1"}}, "expected a list of dictionaries"),
    ],
)
def test_an_invalid_declaration_is_rejected(run: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ServiceDefinitionError, match=f"search.index: .*{re.escape(message)}"):
        service(name="search.index", **options)(run)


def test_the_decorator_needs_parentheses_and_a_name() -> None:
    with pytest.raises(ServiceDefinitionError, match=r"idle: .*with parentheses"):
        service(idle)  # type: ignore[arg-type]
    with pytest.raises(ServiceDefinitionError, match=r"idle: .*expected a name"):
        service()(idle)


def test_topics_may_be_patterns_and_event_classes() -> None:
    declared = service(name="search.index", reads=["shop.*", PageIndexed], writes=PageIndexed)(idle)
    assert (declared.reads, declared.writes) == (("shop.*", "search.pages"), ("search.pages",))


FIRST = types.SimpleNamespace(index=service(name="search.index")(idle))
SECOND = types.SimpleNamespace(index=service(name="search.index")(idle))
BOTH = types.SimpleNamespace(first=FIRST.index, second=SECOND.index)


def create_capability(name: str) -> Capability:
    return Capability(name=name.lower(), summary="", handlers=f"{__name__}:{name}")


@workflow(on=PageIndexed, by="url", name="search.review")
async def review(page: PageIndexed, run: Run) -> None: ...


REVIEWS = types.SimpleNamespace(review=review)


def test_a_capability_can_have_a_workflow() -> None:
    assert set(Catalog([create_capability("REVIEWS")]).functions) == {"search.review", "search.review.route"}


def test_two_services_cannot_share_a_name() -> None:
    with pytest.raises(CapabilityError, match=r"two services are named search\.index, in first and in second"):
        _ = Catalog([create_capability("FIRST"), create_capability("SECOND")]).services
    with pytest.raises(CapabilityError, match="two services are named"):
        Catalog([create_capability("BOTH")]).find_service("search.index")


def test_a_function_and_a_service_cannot_share_a_name() -> None:
    catalog = Catalog([create_capability("FIRST")], [function(name="search.index", on=PageIndexed)(handle)])
    with pytest.raises(CapabilityError, match="a function and a service are named"):
        _ = catalog.functions


@pytest.mark.parametrize("attribute", ["", ":index"])
def test_an_app_cannot_have_a_service(attribute: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    path = tmp_path / "app_with_service.py"
    path.write_text("from sixfold import service\n@service(name='search.index')\nasync def index(process): ...\n")
    with pytest.raises(user_code.AppReferenceError, match=r"search\.index.*docs/guides/capabilities\.md"):
        user_code.load_functions(f"{path}{attribute}")
