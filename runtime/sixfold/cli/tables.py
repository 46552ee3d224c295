"""`sixfold tables`: reads, exports and imports the tables and open windows of the user's functions."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from sixfold import errors, released, row_codec
from sixfold.cli import base, completion, functions, output
from sixfold.cli.command import Result, Verbatim, View, command, table
from sixfold.concurrency.waits import Wait
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.operations import importing
from sixfold.operations.repair import next_steps, session, unstable_calls
from sixfold.operations.repair.corrections import LISTED_MAX
from sixfold.operations.search.rows import search_rows
from sixfold.operations.search.scan import Budget
from sixfold.operations.tables import exporting, kept_exports, writer
from sixfold.process import Process, tune_gc, tune_gc_for_backlog
from sixfold.state import queries
from sixfold.state.queries import ReadOnlyTable, ReadOnlyWindows, TableInfo
from sixfold.state.windows import OpenWindow
from sixfold.user_code import load_catalog_topology, load_functions
from sixfold.worker.control import pause

app = typer.Typer(
    help="Read, export and import the tables and open windows of your functions. They need not run.",
    no_args_is_help=True,
)

SHOWN_DIFFERENCES_MAX = 20
FunctionArgument = Annotated[str, typer.Argument(help="The function.", autocompletion=completion.complete_function)]
TableArgument = Annotated[str, typer.Argument(metavar="TABLE", help="Name of its table or its windows.")]
PartitionOption = Annotated[
    int | None,
    typer.Option("--partition", min=0, help="Read only this partition. Each has its own copy of a shared table."),
]


@command(app, "list", events=())
async def list_tables(ctx: typer.Context, process: Process) -> Result:
    """List the tables and windows of your functions: those of --app, and those that have run on this bus.

    Example:  sixfold tables list
    """
    entries = []
    for infos in (await _find_functions(ctx, process)).values():
        for info in infos.values():
            value_type = info.value_type if info.spec is None else info.spec.aggregate_type
            entries.append(
                {
                    "function": info.function,
                    "table": info.name,
                    "kind": info.kind,
                    "type": None if value_type is Any else row_codec.format_type(value_type),
                    "partitions": await process.require_bus().count_table_partitions(info.function, info.name),
                }
            )
    if not entries:
        return Result(entries, "no function with tables is known; name your code with --app FILE, or set SIXFOLD_APP")
    columns = {"Function": "function", "Table": "table", "Kind": "kind", "Type": "type", "Partitions": "partitions"}
    return Result(entries, table(entries, columns))


@command(app, events=())
async def get(
    ctx: typer.Context,
    process: Process,
    function: FunctionArgument,
    name: TableArgument,
    key: Annotated[str, typer.Argument(help="Key of the row or of the windows.")],
    partition: PartitionOption = None,
) -> Result:
    """Print the value of a row, or the open windows of a key. Exits with 1 if there is none.

    Example:  sixfold tables get bill customers ada
    """
    info = await _find_table(ctx, process, function, name)
    with Wait(f"reading table {name}"):
        if info.kind == "windows":
            open_windows = await ReadOnlyWindows(process.require_bus(), process.clock, info, partition).get(key)
            if not open_windows:
                raise errors.SixfoldError(f"{name} of {function} has no open window with the key {key!r}")
            entries = [_describe_window(window) for window in open_windows]
            return Result(entries, _render_windows(entries))
        row = await ReadOnlyTable[Any](process.require_bus(), process.clock, info, partition).find_row(key)
    if row is None:
        raise errors.SixfoldError(
            f"table {name} of {function} has no row {key!r}; `sixfold tables scan {function} {name}` lists its rows"
        )
    value = queries.to_json_value(row.value)
    return Result(row._replace(value=value)._asdict(), Verbatim(f"{output.format_json(value)}\n"))


@command(app, events=())
async def scan(
    ctx: typer.Context,
    process: Process,
    function: FunctionArgument,
    name: TableArgument,
    prefix: Annotated[str, typer.Argument(help="Only keys that begin with this text.")] = "",
    limit: Annotated[int, typer.Option("--limit", "-n", min=1, help="Maximum number of rows or windows.")] = 100,
    text: Annotated[str, typer.Option("--text", help="Only rows with this text in key or value.")] = "",
    after: Annotated[str | None, typer.Option("--after", help="Only rows after this key.")] = None,
    partition: PartitionOption = None,
) -> Result:
    """List rows or open windows, sorted by key.

    With --json, the field `is_complete` says whether all of them are listed.

    Example:  sixfold tables scan bill customers ad
    """
    info = await _find_table(ctx, process, function, name)
    budget = Budget(process.clock)
    with Wait(f"reading table {name}", lambda: f"{budget.records_read:,} rows"):
        if info.kind == "windows":
            if text or after is not None:
                raise errors.UsageError(f"--text and --after need a table, but {name} has windows; give a prefix")
            reader = ReadOnlyWindows(process.require_bus(), process.clock, info, partition)
            open_windows = await reader.list_windows(prefix, limit=limit + 1)
            entries = [{**_describe_window(entry.window), "partition": entry.partition} for entry in open_windows]
            is_complete, entries = len(entries) <= limit, entries[:limit]
            view = _render_windows(entries)
            advice = f"there are more than {limit}; raise --limit, or give a longer prefix"
        else:
            rows = ReadOnlyTable[Any](process.require_bus(), process.clock, info, partition)
            page = await search_rows(rows, budget, prefix=prefix, text=text, after=after, limit=limit)
            entries = [row._asdict() for row in page.rows]
            is_complete = page.next_after is None
            view = table(entries, {"Key": "key", "Value": _format_entry_value, "Partition": "partition"})
            advice = f"there are more than {limit} rows; continue with --after {shlex.quote(page.next_after or '')}"
    views: list[View] = [view if entries else "nothing found"]
    if not is_complete:
        views.append(advice)
    return Result({"rows": entries, "is_complete": is_complete}, views)


@command(app, "export", events=())
async def export_state(
    ctx: typer.Context,
    process: Process,
    function: FunctionArgument,
    file: Annotated[Path, typer.Argument(help="The file to create.")],
) -> Result:
    """Write the rows, timers, windows and offsets of a function to a file of JSON lines. The function can run meanwhile.

    A function that is not released needs --app.

    Example:  sixfold tables export bill bill.jsonl
    """
    _check_not_service(ctx, function)
    catalog = base.get_catalog(ctx)
    application = {} if function in catalog.functions else await released.load_functions(process, catalog, function)
    declared = application.get(function) or catalog.function(function)
    counts = await exporting.export(process.require_bus(), declared, file, process.clock)
    entries = [{"table": name, "rows": count} for name, count in counts.items()]
    views: list[View] = [table(entries, {"Table": "table", "Rows": "rows"}), f"{function} was exported to {file}"]
    return Result({"function": function, "file": str(file), "tables": entries}, views)


@command(app, "import", events=())
async def import_state(
    ctx: typer.Context,
    process: Process,
    function: FunctionArgument,
    file: Annotated[Path, typer.Argument(help="An export, or a file with single rows.")],
    *,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the plan, and change nothing.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Return to an outdated export, and handle later events again.")
    ] = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Write a file into the state of a function: to correct, erase or seed rows, to change their type, or to rename it.

    An export replaces all state. Any other file changes only the rows that it lists. It sends no event.

    The rows are first checked with the types in --app. A running function is paused meanwhile. Repeat it after a failure.

    Example:  sixfold --app app.py tables import bill rows.jsonl --dry-run
    """
    _check_not_service(ctx, function)
    bus = process.require_bus()
    plans = []

    def on_plan(plan: importing.Plan) -> None:
        plans.append(plan)
        if not as_json:
            Result(plan, _render_plan(plan)).print(as_json=False)

    kept_paths = kept_exports.list_paths(process.data_dir, function)
    declared = base.get_function(ctx, function)
    lock = contextlib.nullcontext() if dry_run else writer.lock_function(process, function)
    async with lock, _mention_pause(process, function):
        await importing.import_file(
            bus, declared, file, process.clock, on_plan=on_plan, dry_run=dry_run, force=force, kept_paths=kept_paths
        )
        is_paused = await pause.read(bus, function) is not None
        if not dry_run:
            kept_exports.delete_replay(process.data_dir, function)  # it may hold erased rows
    advice = f"; {function} is paused, continue with `sixfold resume {function}`" if is_paused else ""
    outcome = "dry run: nothing was changed" if dry_run else f"{file} was imported{advice}"
    return Result({**msgspec.structs.asdict(plans[-1]), "dry_run": dry_run, "paused": is_paused}, outcome)


@command(app, "repair")
async def repair_state(
    ctx: typer.Context,
    function: FunctionArgument,
    file: Annotated[
        Path | None, typer.Argument(help="An export from before the bug. Omit it to list the kept ones.")
    ] = None,
    *,
    apply: Annotated[bool, typer.Option("--apply", help="Write the corrected rows.")] = False,
    allow_side_effects: Annotated[
        bool, typer.Option("--allow-side-effects", help="Accept that the handler's own calls happen again. Required.")
    ] = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Accept resources, code that depends on more than its events, workers with other code, and old rows that "
            "cannot be saved.",
        ),
    ] = False,
    as_json: output.JsonOption = False,
) -> Result:
    """Replay the events since an export with the corrected code in --app, and show the rows and outputs that differ.

    It moves no offset and sends no event. With --apply, it lists missing, surplus and changed outputs in files beside FILE.

    A function with resources is rejected without --force. --apply continues from the last preview. Repeat it after a failure.

    Example:  sixfold --app app.py tables repair bill bill.jsonl --allow-side-effects --apply
    """
    import_reads: set[str] = set()
    for reference in base.get_settings(ctx).apps:  # before anything else imports them
        import_reads |= unstable_calls.watch_import(load_functions, reference)
    async with base.process(ctx) as process:
        _check_not_service(ctx, function)
        if file is None:
            names = ", ".join(map(str, kept_exports.list_paths(process.data_dir, function))) or "none"
            raise errors.UsageError(
                f"expected the last export from before the bug as FILE; the data directory has {names}"
            )
        catalog = base.get_catalog(ctx)
        declared = base.get_function(ctx, function)
        session.check_function(declared, force=force)
        if not allow_side_effects:
            raise errors.UsageError(
                "a repair calls the handler twice for each event, also without --apply. Its emits and timers are not sent, but "
                "its own requests and files are real. Check that they may happen again, and add --allow-side-effects"
            )
        neighbors: dict[str, AnyFunction] = {}
        for application in await released.list_applications(process, catalog):
            neighbors |= {neighbor.name: neighbor for neighbor in application.load_functions()}
            if function in application.function_names and application.has_open_release:
                raise errors.UsageError(
                    f"a release of {application.name} is open, so the bug may still run; wait for its end"
                )
        process.topology = load_catalog_topology(catalog, base.get_settings(ctx).apps)
        tune_gc()
        tune_gc_for_backlog()
        reports = []

        def on_report(report: session.Report) -> None:
            reports.append(report)
            if not as_json:
                Result(report, _render_report(report)).print(as_json=False)

        lock = writer.lock_function(process, function) if apply else contextlib.nullcontext()
        async with lock, _mention_pause(process, function):
            await session.repair(
                process, declared, file, apply=apply, on_report=on_report, force=force, import_reads=import_reads
            )
            is_paused = await pause.read(process.require_bus(), function) is not None
    report = reports[-1]
    neighbors |= process.topology.functions
    advice = next_steps.advise(declared, report, file, list(neighbors.values()), is_applied=apply, is_paused=is_paused)
    data = {**msgspec.structs.asdict(report), **advice._asdict(), "applied": apply, "paused": is_paused}
    return Result(data, _render_advice(report, advice, is_applied=apply))


@contextlib.asynccontextmanager
async def _mention_pause(process: Process, function: str) -> AsyncIterator[None]:
    """A killed command can leave a pause that the user does not expect."""
    try:
        yield
    except errors.UsageError as error:
        state = await pause.read(process.require_bus(), function)
        if state is None or state.rewind is not None:
            raise
        raise errors.UsageError(f"{error}. {function} is paused until `sixfold resume {function}`") from error


def _render_report(report: session.Report) -> list[View]:
    def format_corrected(difference: Any) -> str:
        return output.format_json(difference.corrected) if difference.is_reproducible else "(differs between replays)"

    def format_data(fields: Mapping[str, Any] | None) -> str:
        return "" if fields is None else output.format_json(fields.get("data", fields))

    views: list[View] = []
    if report.rows:
        views.append(
            table(
                report.rows[:SHOWN_DIFFERENCES_MAX],
                {
                    "Table": "table",
                    "Partition": "partition",
                    "Key": "key",
                    "Stored": lambda row: output.format_json(row.stored),
                    "Corrected": format_corrected,
                },
            )
        )
    if report.outputs:
        views.append(
            table(
                report.outputs[:SHOWN_DIFFERENCES_MAX],
                {
                    "Output": "kind",
                    "Cause": "cause",
                    "Sent": lambda entry: format_data(entry.sent),
                    "Corrected": lambda entry: format_data(entry.corrected),
                },
            )
        )
        columns = {
            "Missing": "missing",
            "Surplus": "surplus",
            "Changed": "changed",
            "Not reproducible": "unreproducible",
        }
        views.append(table(report.output_counts, {"Outputs": "name", **columns}))
    views += [
        f"Events replayed: {report.events:,}. Dead letters left out: {report.dead_letters:,}.",
        f"Rows to correct: {report.corrected_rows:,}. Not reproducible, and left alone: {report.unreproducible_rows:,}.",
    ]
    if report.moved_outputs:
        views.append(f"Right outputs that were sent for another event, and are not listed: {report.moved_outputs:,}.")
    if max(len(report.rows), len(report.outputs)) > SHOWN_DIFFERENCES_MAX:
        views.append(f"The tables show the first {SHOWN_DIFFERENCES_MAX}; --json lists up to {LISTED_MAX:,}.")
    if report.export:
        views.append(f"The old rows are kept for a week in {report.export}.")
    return [*views, *report.warnings]


def _render_advice(report: session.Report, advice: next_steps.Advice, *, is_applied: bool) -> list[View]:
    name = report.function
    lines = [
        f"{output_name} reaches {', '.join(consumers) or 'no function in --app or in a release'}."
        for output_name, consumers in advice.consumers.items()
    ]
    if advice.writers:
        lines.append(
            f"The replay takes the events of {', '.join(advice.writers)} as they were sent, so it finds no row that is wrong "
            f"because of them. For those, repair the function that had the bug, and see {next_steps.GUIDE}."
        )
    if not is_applied:
        lines.append("nothing was changed; --apply writes the rows, and lists the outputs in files")
    elif not report.corrected_rows:
        lines.append(f"no row of {name} was changed")
    else:
        outcome = f"the rows of {name} were corrected" if advice.next_steps else f"{name} was repaired"
        lines.append(f"{outcome}; its workers must run this code")
    lines += [f"To do: {step}" for step in advice.next_steps]
    return [*lines]


def _render_plan(plan: importing.Plan) -> list[View]:
    columns = {"Table": "table", "Added": "added", "Changed": "changed", "Deleted": "deleted"}
    views: list[View] = [table(plan.tables, columns) if plan.tables else "No row changes."]
    if plan.new_offsets:
        views.append(table(plan.new_offsets, {"Topic": "topic", "Partition": "partition", "Starts at": "offset"}))
    return [*views, *plan.warnings]


def _check_not_service(ctx: typer.Context, name: str) -> None:
    catalog = base.get_catalog(ctx)
    if name in catalog.functions and all(function.name != name for function in key_by.expand(catalog.user_functions)):
        raise _service_error(name)


def _service_error(name: str) -> errors.UsageError:
    return errors.UsageError(
        f"expected one of your functions, found {name}, which belongs to Sixfold; use the commands of its service"
    )


async def _find_functions(ctx: typer.Context, process: Process) -> dict[str, dict[str, TableInfo]]:
    """Returns the tables of the user's functions, by the names of function and table."""
    catalog = base.get_catalog(ctx)
    reports = await functions.read_latest_reports(process, include_ended=True)
    tables = {name: queries.describe_reported(reports[name][-1]) for name in reports if name not in catalog.functions}
    tables |= {function.name: queries.describe_declared(function) for function in catalog.user_functions}
    return dict(sorted(tables.items()))


async def _find_table(ctx: typer.Context, process: Process, function: str, name: str) -> TableInfo:
    declared = {candidate.name: candidate for candidate in base.get_catalog(ctx).user_functions}
    if function in declared:  # then the reports are not read, which needs another ACL
        infos = queries.describe_declared(declared[function])
    elif function in base.get_catalog(ctx).functions:
        raise _service_error(function)
    else:
        tables = await _find_functions(ctx, process)
        if function not in tables:
            raise errors.unknown_name_error("function", function, tables, "name your code with --app FILE")
        infos = tables[function]
    if name not in infos:
        raise errors.unknown_name_error("table", name, infos, f"{function} has {', '.join(infos) or 'none'}")
    return infos[name]


def _describe_window(window: OpenWindow) -> dict[str, Any]:
    return window._replace(value=queries.to_json_value(window.value))._asdict()


def _render_windows(entries: Sequence[Mapping[str, Any]]) -> View:
    return table(
        entries,
        {
            "Key": "key",
            "Start": lambda entry: output.format_timestamp(entry["start_ms"]),
            "End": lambda entry: output.format_timestamp(entry["end_ms"]),
            "Value": _format_entry_value,
        },
    )


def _format_entry_value(entry: Mapping[str, Any]) -> str:
    return output.format_json(entry["value"])
