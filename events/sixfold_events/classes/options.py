"""Rejects an unknown option of a decorator or a class, and suggests the nearest name."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any, cast


def unknown_option_error(owner: str, name: str, target: Callable[..., Any], error: type[Exception]) -> Exception:
    """Creates the `error` for an option `name` that `target` lacks. The message begins with `owner`."""
    return error(f"{owner} has no option `{name}=`; {_suggest(name, _list_options(target))}")


def _list_options(target: Callable[..., Any]) -> list[str]:
    parameters = inspect.signature(target).parameters.values()
    return [parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY]


def _suggest(name: str, options: list[str]) -> str:
    import difflib  # slow, and only an error needs it

    contained = [option for option in options if len(option) > 2 and option in name.split("_")]
    similar = contained or difflib.get_close_matches(name, options, n=2, cutoff=0.65)
    if not similar:
        return f"expected one of {', '.join(options)}"
    return f"did you mean {' or '.join(f'`{option}=`' for option in similar)}?"


def reject_unknown[F: Callable[..., Any]](error: type[Exception]) -> Callable[[F], F]:
    """Makes a function raise `error` for an unknown keyword. Its signature stays, also for type checkers."""

    def decorate(target: F) -> F:
        names = inspect.signature(target).parameters.keys()

        @functools.wraps(target)
        def call(*arguments: Any, **options: Any) -> Any:
            for name in options:
                if name not in names:
                    raise unknown_option_error(target.__name__, name, target, error)
            return target(*arguments, **options)

        return cast("F", call)

    return decorate
