"""The buttons that redrive and discard dead letters, and what becomes of the letters."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

from sixfold.cli import output
from sixfold.dashboard.blocks import Action, Cell, Note, Time, Tone, link, shorten
from sixfold.dashboard.panel import View
from sixfold.dashboard.records import DeadLetterStore
from sixfold.declaration.functions import AnyFunction
from sixfold.worker.failures.dead_letters import DeadLetter, ListedDeadLetter


class _Button(NamedTuple):
    verb: str
    manner: str
    question: str
    """`{}` stands for the letters."""
    tone: Tone


_REDRIVE = _Button("Redrive", "", "Send {} back to the function?", "")
_FORCE = _Button(
    "Redrive", " out of order", "Let the function handle {} anyway? That can undo or repeat a later event.", ""
)
_DISCARD = _Button("Discard", "", "Discard {}? The function gets no further attempt.", "bad")


def format_error(letter: DeadLetter, chars_max: int) -> str:
    """Returns the error of a dead letter, and why its last redrive was skipped, if it was."""
    error = shorten(f"{letter.error_type.rpartition('.')[2]}: {letter.error_message}", chars_max)
    return f"{error}; its redrive was skipped: {letter.skipped}" if letter.skipped else error


def _list_buttons(listed: ListedDeadLetter) -> tuple[_Button, ...]:
    return (_REDRIVE, _FORCE, _DISCARD) if listed.letter.skipped else (_REDRIVE, _DISCARD)


class LetterActions:
    """Builds the buttons for the dead letters of one function."""

    def __init__(self, view: View, store: DeadLetterStore, function: AnyFunction) -> None:
        self._view = view
        self._store = store
        self._function = function

    def build_for_letter(self, listed: ListedDeadLetter) -> list[Action]:
        """Returns the buttons of one letter."""
        published = None if listed.letter.timestamp_ms < 0 else Time(listed.letter.timestamp_ms)

        def offer(button: _Button) -> Action:
            return self._view.action(
                button.verb + button.manner,
                lambda _: self._run(button, [listed]),
                about={"Function": self._function.name, "Letter": self._describe(listed), "Published": published},
                confirm=button.question.format("this dead letter"),
                tone=button.tone,
            )

        return [offer(button) for button in _list_buttons(listed)]

    def build_for_table(self, letters: Sequence[ListedDeadLetter]) -> list[Action]:
        """Returns the buttons of a table that has a row for each of `letters`."""
        return [
            self._view.bulk_action(
                f"{button.verb} listed{button.manner}",
                functools.partial(self._run, button),
                [(self._describe(listed) if button in _list_buttons(listed) else "", listed) for listed in letters],
                about={"Function": self._function.name},
                confirm=button.question.format("these dead letters"),
                tone=button.tone,
            )
            for button in (_REDRIVE, _FORCE, _DISCARD)
        ]

    def _describe(self, listed: ListedDeadLetter) -> str:
        letter = listed.letter
        source = f"{letter.topic}:{letter.partition}:{letter.offset}"
        if key := output.format_key(letter.to_record(), self._view.process.registry):
            source += f", key {output.escape_control(shorten(key))}"
        batch = f" A redrive sends all of its repeatable batch {listed.batch_id}." if listed.batch_id else ""
        return f"#{listed.number} from {source}, {format_error(letter, 80)}.{batch}"

    async def _run(self, button: _Button, selected: Sequence[ListedDeadLetter]) -> Note:
        numbers = {listed.number for listed in selected}
        if button is not _DISCARD:
            return await self._redrive(numbers, out_of_order=button is _FORCE)
        async with self._store.open(self._function) as letters:
            return Note(f"Discarded {len(await letters.drop(numbers)):,}.", "good")

    async def _redrive(self, numbers: set[int], *, out_of_order: bool) -> Note:
        name = self._function.name
        async with self._store.open(self._function) as letters:
            result = await letters.redrive(numbers, out_of_order=out_of_order)
        unsent = len(result.looping) + len(result.missing) + len(result.incomplete)
        remarks: list[Cell] = []
        if unsent:
            remarks.append(f"{unsent:,} failed too often or have lost their data; see `sixfold dlq redrive`.")
        if not result.sent:
            return Note(["Nothing was sent.", *remarks], "bad")
        returned = await letters.wait_for_returned(result, self._view.outcome_wait_s)  # without the store's lock
        if returned is None:
            text = f"Sent {len(result.sent):,} back, but {result.describe_wait(name)}. What fails is listed again."
            return Note([text, *remarks, link("Lag", "functions", name=name, tab="lag")], "warning")
        if returned:
            first = returned[0]
            remarks.append(
                f"{len(returned):,} returned. The first is #{first.number}: {format_error(first.letter, 200)}."
            )
        handled = f"{name} has handled {len(result.sent) - len(returned):,} of {len(result.sent) + unsent:,}."
        return Note([handled, *remarks], "bad" if remarks else "good")
