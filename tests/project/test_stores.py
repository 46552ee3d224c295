"""Each topic, table and directory of the built-in capabilities declares its bound."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.project.test_structure import ROOT

from sixfold.bus import TopicSpec
from sixfold.catalog import load_catalog
from sixfold.operations import storage_usage
from sixfold_functions.mysql import topics as mysql_topics
from sixfold_functions.mysql.rows import progress
from sixfold_functions.volume import topics as volume_topics

FILE_NAME = re.compile(r".*\.(json|lock|toml|log|pem|pub|txt)|restoring|deploy/signing.*")
"""Single files, which are replaced and do not grow."""


def list_undeclared(data_dir: Path, *specs: TopicSpec) -> list[str]:
    catalog = load_catalog()
    topics = {spec.name: spec for spec in (*catalog.topics, *specs)}
    return [usage.name for usage in storage_usage.measure(data_dir, catalog, topics, {}) if not usage.is_declared]


def iter_data_paths(source: Path, module_name: str) -> Iterator[str]:
    """Yields the constant start of each path that a module builds as `data_dir / … / …`."""
    text = source.read_text()
    if "data_dir" not in text:
        return  # parsing all modules takes seconds
    for node in ast.walk(ast.parse(text)):
        operands: list[ast.expr] = []
        while isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
            operands.insert(0, node.right)
            node = node.left
        if not operands or not re.search(r"data_dir(\.(resolve|absolute)\(\))?$", ast.unparse(node)):
            continue
        names = []
        for operand in operands:
            value = evaluate(operand, module_name)
            if not isinstance(value, str):
                break
            names.append(value)
        if names:
            yield "/".join(names)


def evaluate(node: ast.expr, module_name: str) -> object:
    """Returns the value of a literal or of a module's constant; None for other expressions."""
    if isinstance(node, ast.Constant):
        return node.value
    if isinstance(node, ast.Name):
        return getattr(sys.modules.get(module_name) or importlib.import_module(module_name), node.id, None)
    if isinstance(node, ast.Attribute) and inspect.ismodule(module := evaluate(node.value, module_name)):
        return getattr(module, node.attr)
    return None


def test_each_topic_and_table_has_a_bound(tmp_path: Path) -> None:
    database_specs = (
        *volume_topics.build_specs("mysql-shop"),
        mysql_topics.build_servers_topic("shop"),
        progress.build_checkpoint_topic("shop"),
    )
    assert list_undeclared(tmp_path, *database_specs, TopicSpec(name="new", retention_ms=None)) == ["new"]


def test_each_directory_that_the_code_names_has_a_bound(tmp_path: Path) -> None:
    paths = {"new", "pipeline/new"}
    for top in (ROOT / "runtime", ROOT / "functions"):
        for source in top.rglob("*.py"):
            if "data_dir" in source.read_text():
                module_name = ".".join(source.relative_to(top).with_suffix("").parts).removesuffix(".__init__")
                paths.update(iter_data_paths(source, module_name))
    assert {"artifacts", "bus", "deploy/instances", "git"} <= paths
    for path in paths:
        if not FILE_NAME.fullmatch(path):
            (tmp_path / path).mkdir(parents=True, exist_ok=True)
    assert list_undeclared(tmp_path) == ["new", "pipeline/new"]
