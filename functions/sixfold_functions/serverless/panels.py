"""The dashboard's panel for released applications: their workers, versions and releases, and a running canary."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sixfold import capability
from sixfold.dashboard import blocks, panels
from sixfold.dashboard.blocks import (
    Action,
    Block,
    Cell,
    Code,
    DescriptionList,
    Link,
    Note,
    Page,
    Status,
    Table,
    Tile,
    Time,
    link,
)
from sixfold.dashboard.panel import Panel, View
from sixfold.declaration.functions import AnyFunction
from sixfold.gateway.problems import Problem
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless import changes, client, health
from sixfold_functions.serverless.catalog import APPLICATIONS, FUNCTIONS, RELEASES, STATUS, STORE, Catalog
from sixfold_functions.serverless.health import Health
from sixfold_functions.serverless.model import (
    LATEST,
    LIVE,
    Alias,
    Application,
    FunctionStatus,
    Release,
    ReleaseState,
    Version,
)
from sixfold_functions.serverless.requests import plan
from sixfold_functions.serverless.requests.summary import describe_untested

NAME = "releases"
APPLICATIONS_MAX = 200
VERSIONS_MAX = 100
PARTITIONS_MAX = 128
_READ = "lambda:GetFunction"
_REASON_CHARS_MAX = 300
_STATES = {
    ReleaseState.CHECKING: Status("Checking", "busy"),
    ReleaseState.CANARY: Status("Canary", "busy"),
    ReleaseState.SHIFTING: Status("Taking over", "busy"),
    ReleaseState.ROLLING_BACK: Status("Rolling back", "warning"),
    ReleaseState.RELEASED: Status("Released", "good"),
    ReleaseState.REJECTED: Status("Rejected", "bad"),
    ReleaseState.ROLLED_BACK: Status("Rolled back", "warning"),
    ReleaseState.UNTESTED: Status("Untested", "warning"),
    ReleaseState.UNCHANGED: Status("Unchanged"),
    ReleaseState.CHECKED: Status("Checked", "good"),
}


def _format_version(number: int | None) -> str:
    if number is None:
        return ""
    return "$LATEST" if number == LATEST else f"version {number}"


def _link_application(name: str) -> Link:
    return link(name, NAME, name=name)


def _link_release(release: Release) -> Link:
    text = "Rollback to" if release.is_rollback else "Release of"
    subject = _format_version(release.number) or "new code"
    return link(f"{text} {subject}", NAME, name=release.application, release=release.id)


async def _is_allowed(view: View, action: str, application: Application) -> bool:
    return await view.is_allowed(action, client.format_arn(application.name), application.tags)


async def _list_applications(view: View, catalog: Catalog) -> Sequence[Application]:
    applications = [application for _, application in sorted(catalog[APPLICATIONS].items())]
    visible = [application for application in applications if await _is_allowed(view, _READ, application)]
    return view.limit(visible, APPLICATIONS_MAX, f"of {len(visible):,} applications")


async def _list_functions(view: View, application: str) -> list[FunctionStatus]:
    functions = (await STATUS.read(view.process))[FUNCTIONS]
    return [status for _, status in sorted(functions.items()) if status.application == application]


async def _read_health(view: View, application: Application) -> dict[str, Health]:
    _, snapshot = await panels.read_inventory(view)
    letter_counts = await panels.count_dead_letters(view)

    async def count_letters(function: AnyFunction) -> int:
        return letter_counts.get(function.name, 0)

    statuses = {name: entry.status for name, entry in snapshot.entries.items()}
    entries = await health.read(view.process, application, statuses, count_letters)
    return {entry.function: entry for entry in entries}


def _list_statuses(function: FunctionStatus | None, entry: Health | None) -> list[Status]:
    """Returns the status in `sixfold status`, unless that of the workers says more, and then retries and dead letters."""
    status = blocks.status(entry.status.status if entry else "unknown")
    if function is not None and status.tone != "bad":
        of_workers = _to_status(function)
        if of_workers.tone == "bad" or status.text in ("idle", "unknown"):
            status = of_workers
    return [status, *(Status(problem, "bad") for problem in (entry.list_problems() if entry else ()))]


def _to_status(function: FunctionStatus) -> Status:
    states = {worker.state for worker in function.workers}
    if function.problem or states & {"waiting", "halted"}:
        return Status("failing", "bad")
    if function.sleep is not None:
        return blocks.status("sleeping")
    return blocks.status(next((state for state in ("running", "starting", "stopping") if state in states), "stopped"))


def _describe_problem(function: FunctionStatus, reason: str = "") -> str:
    reasons = dict.fromkeys((reason, function.problem, *(worker.reason for worker in function.workers)))
    return blocks.shorten("; ".join(filter(None, reasons)), _REASON_CHARS_MAX)


async def _build_rollback_actions(view: View, catalog: Catalog, application: Application) -> list[Action]:
    """Returns a button that aborts the open release, or else returns to the version before."""
    name = application.name
    alias = catalog.get_alias(application.name, LIVE)
    if application.kind != "module" or alias is None or not await _is_allowed(view, "lambda:UpdateAlias", application):
        return []
    release = plan.find_open_release(catalog, name)
    number = None
    if release is not None and (release.is_rollback or release.reason):
        return []
    about: dict[str, Cell] = {"Application": name, "Live now": _describe_version(catalog, name, alias.number)}
    if release is not None:
        question = f"End the running release of {name}, and undo it?"
        about |= {"Ends": _describe_version(catalog, name, release.number), "Release": Code(release.id)}
    elif alias.canary is not None or alias.previous_numbers:
        number = alias.number if alias.canary else alias.previous_numbers[0]
        question = f"Roll {name} back to version {number}?"
        about["Returns to"] = _describe_version(catalog, name, number)
    else:
        return []

    async def roll_back(_text: str) -> Note:
        started = await client.start_rollback(await _open_call(view, name), name, number=number)

        async def read_ended() -> Release | None:
            current = await client.read_release(view.process, started.id)
            return current if current and current.finished_at_ms is not None else None

        if (ended := await view.wait_for(read_ended)) is None:
            return Note([f"The rollback of {name} has not ended yet.", _link_release(started)], "warning")
        has_failed = ended.has_failed if ended.is_rollback else ended.state is ReleaseState.RELEASED
        return Note(blocks.shorten(client.summarize(ended), _REASON_CHARS_MAX), "bad" if has_failed else "good")

    question += " The rows and events that the newer version has written remain."
    return [view.action("Roll back", roll_back, about=about, confirm=question, tone="bad")]


def _describe_version(catalog: Catalog, application: str, number: int | None) -> Cell:
    version = catalog.get_version(application, number) if number else None
    return [_format_version(number), Code(version.code.digest[:10])] if version else "new code"


async def _render(view: View) -> Page:
    catalog = await STORE.read(view.process)
    if not (name := view.query.get("name")):
        return await _render_list(view, catalog)
    application = catalog[APPLICATIONS].get(name)
    await view.require(_READ, client.format_arn(name), application.tags if application else ())
    if application is None:
        raise Problem(404, f"there is no application {name[:200]!r}; the panel Releases lists all")
    if not (release_id := view.query.get("release")):
        return await _render_application(view, catalog, application)
    release = catalog[RELEASES].get(release_id)
    if release is None or release.application != name:
        raise Problem(404, f"{name} has no such release; only its last {changes.RELEASES_MAX} are kept")
    return await _render_release(view, catalog, application, release)


async def _render_list(view: View, catalog: Catalog) -> Page:
    rows: list[Sequence[Cell]] = []
    for application in await _list_applications(view, catalog):
        alias = catalog.get_alias(application.name, LIVE)
        functions = await _list_functions(view, application.name)
        releases = changes.list_releases(catalog, application.name)
        is_lambda = application.kind == "lambda"
        version = _format_version(alias.number if alias else None)
        rows.append(
            (
                _link_application(application.name),
                "Lambda's API" if is_lambda else version,
                [*_summarize_health(functions, await _read_health(view, application))]
                or ("no mapping" if is_lambda else None),
                "on demand" if is_lambda else sum(len(function.workers) for function in functions),
                [_STATES[releases[0].state], _link_release(releases[0])] if releases else None,
                [*await _build_rollback_actions(view, catalog, application)],
            )
        )
    columns = ("Application", "Live", "Functions", "Workers", "Last release", "Actions")
    code = "--image IMAGE" if catalog.controller else "app.py"
    return Page("Releases", [Table("", columns, rows, f"No applications. Release one with: sixfold release {code}")])


def _summarize_health(functions: Sequence[FunctionStatus], entries: Mapping[str, Health]) -> list[Status]:
    """Returns each good status once, and each other one with the name of its function."""
    by_name = {function.function: function for function in functions}
    statuses: dict[str, Status] = {}
    for name in sorted({*by_name, *entries}):
        for status in _list_statuses(by_name.get(name), entries.get(name)):
            text = f"{name}: {status.text}" if status.tone == "bad" else status.text
            statuses[text] = Status(text, status.tone)
    return [*statuses.values()]


async def _render_application(view: View, catalog: Catalog, application: Application) -> Page:
    name = application.name
    releases = changes.list_releases(catalog, name)
    page_blocks: list[Block] = []
    if releases and releases[0].state == ReleaseState.CANARY:
        page_blocks += await _render_canary(view, catalog, releases[0])
        page_blocks.append(_build_comparison_table(releases[0]))
    versions = _build_versions_table(view, catalog, name)
    entries = await _read_health(view, application)
    if application.kind == "module":
        page_blocks += [await _build_functions_table(view, name, entries), versions, _build_releases_table(releases)]
    else:
        page_blocks += [Note("This function was created through Lambda's API. Change it with `aws lambda`.")]
        page_blocks += [_build_mappings_table(entries), versions]
    status = _STATES[releases[0].state] if releases else None
    summary = _summarize_health(await _list_functions(view, name), entries)
    if not plan.find_open_release(catalog, name) and any(cell.tone == "bad" for cell in summary):
        status = Status("Needs attention", "bad")
    actions = await _build_rollback_actions(view, catalog, application)
    return Page(name, page_blocks, status, [link("Releases", NAME)], actions=actions, refresh_s=1.0)


async def _open_call(view: View, name: str) -> iam.ApiCall:
    return await client.open_call(view.process, view.build_call("lambda", "UpdateAlias", FunctionName=name))


def _build_mappings_table(entries: Mapping[str, Health]) -> Table:
    rows: list[Sequence[Cell]] = [
        (
            entry.topics[0],
            entry.function,
            [*_list_statuses(None, entry)],
            blocks.shorten(entry.status.reason, _REASON_CHARS_MAX),
        )
        for entry in entries.values()
    ]
    columns = ("Topic", "Consumer group", "Status", "Problem")
    return Table("Event source mappings", columns, rows, "No mapping. It runs only when it is invoked.")


async def _render_canary(view: View, catalog: Catalog, release: Release) -> list[Block]:
    """Returns the time that the canary of `release` has left, and the version of each partition."""
    alias = catalog.get_alias(release.application, LIVE)
    version = catalog.get_live_version(release.application)
    if alias is None or alias.canary is None or version is None:
        return []
    topics = [topic for declaration in version.declarations for topic in declaration.topics]
    specs = await view.process.require_bus().topics(topics)
    count = max((spec.partitions for spec in specs.values()), default=0)
    selected = alias.canary.select_partitions(count)
    stable = _format_version(alias.number)
    canary = _format_version(alias.canary.number)
    tiles = [
        Tile(f"Partition {number}", canary, "busy") if number in selected else Tile(f"Partition {number}", stable)
        for number in view.limit(range(count), PARTITIONS_MAX, f"of {count:,} partitions")
    ]
    outlook = "Its workers are starting."
    if release.canary_time.obstacle:
        outlook = f"This time does not count, because {release.canary_time.obstacle}."
    elif release.canary_ends_at_ms is not None:
        left_s = max(0, round(release.canary_ends_at_ms / 1000 - view.process.clock.now()))
        time_left = f"{left_s} s" if left_s < 120 else blocks.duration(left_s)
        outlook = f"It takes over in {time_left}, unless it does worse."
    return [blocks.Grid(f"Canary: {canary} has {len(selected)} of {count} partitions", tiles, outlook)]


def _build_comparison_table(release: Release) -> Table:
    rows: list[Sequence[Cell]] = [
        (
            comparison.function,
            Status(_format_version(number), "busy") if is_canary else _format_version(number),
            observation.records,
            observation.failures,
            observation.dead_letters,
            observation.crashes,
            blocks.duration(observation.delay_s) or "none",
        )
        for comparison in release.comparisons
        for is_canary, number, observation in (
            (False, release.previous_number, comparison.stable),
            (True, release.number, comparison.canary),
        )
    ]
    columns = ("Function", "Version", "Records", "Failed attempts", "Dead letters", "Crashes", "Delay")
    return Table("Old and new version since the start of the canary", columns, rows, "No reports yet.")


async def _build_functions_table(view: View, application: str, entries: Mapping[str, Health]) -> Table:
    pages = (await panels.read_inventory(view))[1].entries if view.is_operator else {}
    rows: list[Sequence[Cell]] = []
    for function in await _list_functions(view, application):
        name = function.function
        workers = function.workers
        numbers = [worker.number for worker in workers]
        counts = [f"{numbers.count(number)} of {_format_version(number)}" for number in sorted(set(numbers))]
        detail: Cell = ", ".join(counts)
        if function.sleep is not None:
            wake_at_ms = function.sleep.wake_at_ms
            detail = "none until an event" if wake_at_ms is None else ["none until an event, or", Time(wake_at_ms)]
        rows.append(
            (
                link(name, "functions", name=name) if name in pages else name,
                [*_list_statuses(function, entries.get(name))],
                detail,
                sum(worker.crashes for worker in workers),
                _describe_problem(function, entries[name].status.reason if name in entries else ""),
            )
        )
    return Table("Functions", ("Function", "Status", "Workers", "Crashes", "Last problem"), rows, "No function runs.")


def _list_alias_labels(version: Version, aliases: Sequence[Alias]) -> list[Cell]:
    labels: list[Cell] = [Status(alias.name, "good") for alias in aliases if alias.number == version.number]
    for alias in aliases:
        if alias.canary is not None and alias.canary.number == version.number:
            labels.append(Status("canary" if alias.name == LIVE else f"canary of {alias.name}", "busy"))
    return labels


def _build_versions_table(view: View, catalog: Catalog, application: str) -> Table:
    aliases = changes.list_aliases(catalog, application)
    versions = changes.list_versions(catalog, application)
    rows: list[Sequence[Cell]] = [
        (
            [_format_version(version.number), *_list_alias_labels(version, aliases)],
            Time(version.created_at_ms),
            blocks.shorten(version.description),
            Code(version.code.digest[:10]),
            Code(version.code.commit[:8]) if version.code.commit else None,
            f"{version.configuration.memory_mb:,} MB",
            version.configuration.role_arn.rpartition("/")[2],
            ", ".join(version.configuration.variable_names),
        )
        for version in view.limit(versions[::-1], VERSIONS_MAX, "versions, the newest,")
    ]
    if catalog.controller:  # the other columns are about sandboxes
        return Table("Versions", ("Version", "Created", "Image", "Digest"), [row[:4] for row in rows])
    return Table(
        "Versions", ("Version", "Created", "Description", "Code", "Commit", "Memory", "Role", "Variables"), rows
    )


def _build_releases_table(releases: Sequence[Release]) -> Table:
    rows: list[Sequence[Cell]] = [
        (
            _link_release(release),
            _STATES[release.state],
            Time(release.started_at_ms),
            release.started_by,
            blocks.shorten(release.reason or describe_untested(release), _REASON_CHARS_MAX),
        )
        for release in releases
    ]
    return Table("Releases", ("Release", "Status", "Started", "By", "Reason"), rows)


async def _render_release(view: View, catalog: Catalog, application: Application, release: Release) -> Page:
    facts: dict[str, Cell] = {
        "Replaces": _format_version(release.previous_number),
        "Started": Time(release.started_at_ms),
        "By": release.started_by,
        "Finished": Time(release.finished_at_ms) if release.finished_at_ms else None,
        "Canary": describe_untested(release) or None,
        "Redriven dead letters": release.redriven or None,
        "Dead letters left": sum(release.left_letters.counts.values()) if release.left_letters else None,
    }
    page_blocks: list[Block] = [Note(release.reason, _STATES[release.state].tone)] if release.reason else []
    page_blocks.append(DescriptionList("", facts))
    actions: list[Action] = []
    if release.state == ReleaseState.CANARY:
        page_blocks += await _render_canary(view, catalog, release)
        actions = await _build_rollback_actions(view, catalog, application)
    if release.comparisons:
        page_blocks.append(_build_comparison_table(release))
    if release.checks or not release.is_rollback:
        rows: list[Sequence[Cell]] = [
            (check.name, blocks.status("failed" if check.problems else "ok"), [*check.problems] or check.detail)
            for check in release.checks
        ]
        page_blocks.append(Table("Checks", ("Check", "Result", "Detail"), rows, "No results yet."))
    trail = [link("Releases", NAME), _link_application(application.name)]
    return Page(_link_release(release).text, page_blocks, _STATES[release.state], trail, actions=actions, refresh_s=1.0)


async def _list_notices(view: View) -> list[Sequence[Cell]]:
    catalog = await STORE.read(view.process)
    rows: list[Sequence[Cell]] = []
    for application in await _list_applications(view, catalog):
        releases = changes.list_releases(catalog, application.name)
        if releases and releases[0].finished_at_ms is None:
            summary = blocks.shorten(client.summarize(releases[0]), _REASON_CHARS_MAX)
            rows.append((_STATES[releases[0].state], _link_application(application.name), summary, ""))
    return rows


async def _build_problem_actions(view: View, problem: capability.Problem) -> list[Action] | None:
    application = (await STORE.read(view.process))[APPLICATIONS].get(problem.query["name"])
    return [] if application and await _is_allowed(view, _READ, application) else None


async def _describe_function(view: View, name: str) -> Cell:
    function = (await STATUS.read(view.process))[FUNCTIONS].get(name)
    if function is None:
        return None
    alias = (await STORE.read(view.process)).get_alias(function.application, LIVE)
    numbers = {worker.number for worker in function.workers} | ({alias.number} if alias else set())
    versions = " and ".join(map(_format_version, sorted(numbers)))
    return [f"Released as {versions} of", _link_application(function.application)]


panel = Panel(
    name=NAME,
    title="Releases",
    group="Delivery",
    order=3,
    show=_render,
    permission="lambda:ListFunctions",
    notices=_list_notices,
    problem_actions=_build_problem_actions,
    describe_function=_describe_function,
)
