"""Chooses the author and the message of a squash merge from the commits that it replaces."""

from __future__ import annotations

import re
from collections.abc import Sequence

from sixfold_functions.git.storage.object_database import Commit, ObjectDatabase, Person

COMMITS_MAX = 1000
"""Maximum number of commits that are read: the newest ones."""
MESSAGES_CHARS_MAX = 60_000
_CO_AUTHOR = re.compile(r"^Co-authored-by: *([^<>\n]*)<([^<>\n]*)>[ \t]*$\n?", re.IGNORECASE | re.MULTILINE)


def list_commits(objects: ObjectDatabase, destination: str, source: str) -> list[Commit]:
    """Returns the commits that only `source` has, oldest first and without merges."""
    options = ("--no-merges", "--topo-order", "--reverse", f"--max-count={COMMITS_MAX}")
    _, output = objects.git("rev-list", *options, source, f"^{destination}")
    commits = filter(None, map(objects.commit, output.decode().split()))
    return [commit._replace(message=commit.message[:MESSAGES_CHARS_MAX]) for commit in commits]


def choose_author(commits: Sequence[Commit], user: str) -> Person | None:
    """Returns the author of one of `commits`: the one who is recognizably `user`, or else the first.

    `user` is the name of who opened the pull request. IAM knows no full names and no addresses, but the commits do.
    """

    def is_user(person: Person) -> bool:
        names = (person.name, person.name.partition(" ")[0], person.email, person.email.partition("@")[0])
        return user.casefold() in map(str.casefold, names)

    authors = [commit.author for commit in commits if commit.author.name]
    return next(filter(is_user, authors), authors[0] if authors else None)


def build_message(subject: str, commits: Sequence[Commit], author: Person) -> str:
    """Returns `subject`, the messages of `commits`, and a trailer `Co-authored-by` for each other author."""
    messages = [_CO_AUTHOR.sub("", commit.message).strip() for commit in commits]
    if len(messages) == 1:
        first_line, _, rest = messages[0].partition("\n")
        is_repeated = re.sub(r" \(#\d+\)$", "", subject) == first_line
        body = rest.strip() if is_repeated else messages[0]
    else:
        body = "\n\n".join(f"* {message}" for message in messages)
    if len(body) > MESSAGES_CHARS_MAX:
        body = f"{body[:MESSAGES_CHARS_MAX]}\n\n(The other messages are left out.)"
    trailers: dict[str, str] = {}
    for commit in commits:
        for name, email in [(commit.author.name, commit.author.email), *_CO_AUTHOR.findall(commit.message)]:
            trailers.setdefault((email or name).casefold(), f"Co-authored-by: {name.strip()} <{email}>")
    for key in (author.email, author.name, ""):
        trailers.pop(key.casefold(), None)
    return "\n\n".join(filter(None, [subject, body, "\n".join(trailers.values())])) + "\n"
