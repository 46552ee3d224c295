"""Shell completion: the command that prints a shell's script, and the names that arguments can take.

Typer completes commands and options. Its public API offers completion only together with the options
`--install-completion` and `--show-completion`, which guess the shell. So this module, and no other, imports two private
functions of Typer.
"""

from __future__ import annotations

import contextlib
import enum
import io
from typing import TYPE_CHECKING, Annotated

import typer
from typer._completion_classes import completion_init
from typer._completion_shared import get_completion_script

if TYPE_CHECKING:
    from sixfold.files.system_file import DeclaredFunction

PROGRAM = "sixfold"


class Shell(enum.Enum):
    """A shell that has a completion script."""

    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


def completion(shell: Annotated[Shell, typer.Argument(help="Your shell.")]) -> None:
    """Print the script that makes a shell complete commands, options, functions and topics.

    Load it in the shell's start-up file. In bash and zsh: eval "$(sixfold completion SHELL)"

    Example:  sixfold completion fish | source
    """
    variable = f"_{PROGRAM.upper()}_COMPLETE"  # Typer's name for the variable with the script's request
    typer.echo(get_completion_script(prog_name=PROGRAM, complete_var=variable, shell=shell.value))


def register_shells() -> None:
    """Makes Typer answer the requests of the scripts. By itself, it does so only if it may add its own options."""
    completion_init()


def complete_function(ctx: typer.Context) -> list[str]:
    """Returns the names of the functions of `--app`, or of the running system."""
    return sorted(function.name for function in _load_functions(ctx))


def complete_event_type(ctx: typer.Context) -> list[str]:
    """Returns the event types that the functions of `--app`, or of the running system, consume or emit."""
    return sorted({name for function in _load_functions(ctx) for name in (*function.on, *function.emits)})


def complete_topic(ctx: typer.Context) -> list[str]:
    """Returns what `tail` accepts for the same functions: their input and dead-letter topics, and emitted types."""
    names: set[str] = set()
    for function in _load_functions(ctx):
        names.update(function.topics, function.emits, [function.dead_letter_topic])
    return sorted(names)


def _load_functions(ctx: typer.Context) -> tuple[DeclaredFunction, ...]:
    """Opens no bus and imports none of Sixfold's services, because the user waits for each completion."""
    from sixfold import user_code
    from sixfold.catalog import Catalog
    from sixfold.cli import base
    from sixfold.errors import SixfoldError

    apps = base.get_settings(ctx).apps
    if not apps:
        system = base.find_running_system(ctx)
        return system.functions if system else ()
    try:
        with contextlib.redirect_stdout(io.StringIO()):  # the shell would read what an app prints
            functions = [function for app in apps for function in user_code.load_functions(app)]
        return Catalog((), functions).declared
    except SixfoldError:
        return ()  # the command itself reports the error
