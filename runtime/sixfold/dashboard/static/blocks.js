// Draws the cells and blocks of `blocks.py`. Each block gets its data, and what the reader has chosen in it.

import { address, html, number } from "./dom.js";
import { age, copy, directory, markdown, source, toolbar } from "./files.js";
import { chart, graph, quorum } from "./pictures.js";
import { timeline } from "./timeline.js";

const ROWS_AT_FIRST = 50, FILTER_FROM_ROWS = 8, FOLDED_CHARS = 70, LINES_MAX = 5000, INDENTS_MAX = 20;
let clock, calendar, stopwatch, collator; // they are slow to create, and the first view needs none

function time(at_ms) {
  const at = new Date(at_ms);
  if (Number.isNaN(at.getTime())) return String(at_ms);
  clock ??= new Intl.DateTimeFormat(undefined, { timeStyle: "medium" });
  calendar ??= new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" });
  const format = at.toDateString() === new Date().toDateString() ? clock : calendar;
  return html("time", { datetime: at.toISOString(), title: at.toISOString() }, format.format(at));
}

function preciseTime(at_ms) {
  const at = new Date(at_ms);
  if (Number.isNaN(at.getTime())) return String(at_ms);
  stopwatch ??= new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", fractionalSecondDigits: 3, hourCycle: "h23" });
  return html("time", { datetime: at.toISOString(), title: at.toISOString() }, stopwatch.format(at));
}

function indented(text) {
  // JavaScript would round the large integers of a parsed value, so only the space between tokens changes.
  let depth = 0;
  if (!/^[[{]/.test(text)) return text;
  return text.replace(/"(?:[^"\\]|\\.)*"?|[[{][\]}]|[[\]{}]|, ?/g, (token) => {
    const line = () => `\n${"  ".repeat(Math.min(Math.max(depth, 0), 20))}`;
    if (token[0] === ",") return `,${line()}`;
    if (token.length > 1 || token === '"') return token;
    depth += "[{".includes(token) ? 1 : -1;
    return "[{".includes(token) ? token + line() : line() + token;
  });
}

export const buttonText = ({ label, rows }) => (rows ? `${label} (${number(rows.length)})` : label);

const CELLS = {
  link: (link) => html("a", { href: address(link) }, link.text || "(empty)"),
  status: ({ text, tone }) => html("span", { class: `status ${tone ?? ""}` }, text),
  time: ({ at_ms }) => time(at_ms),
  age,
  copy,
  code: ({ text, summary }, folds) =>
    summary || (folds && text.length > FOLDED_CHARS)
      ? html("details", { "data-key": text.slice(0, 200) },
          html("summary", {}, summary ?? html("code", {}, `${text.slice(0, FOLDED_CHARS)}…`)), html("pre", {}, indented(text)))
      : text && html("code", {}, text),
  sentence: ({ parts }) => html("span", { class: "sentence" }, parts.map((part) => cell(part))),
  // With its key, a button is replaced if its meaning changes. So a key press cannot hit another one.
  action: (action) =>
    html("button", { class: action.tone, "data-key": action.id, "data-action": JSON.stringify(action) }, buttonText(action)),
};

export function cell(value, folds = false) {
  if (Array.isArray(value)) return html("span", { class: "cells" }, value.map((part) => html("span", {}, cell(part, folds))));
  if (typeof value === "number") return number(value);
  return value?.kind ? CELLS[value.kind](value, folds) : (value ?? "");
}

/** The value by which a cell is filtered and sorted. */
function plain(value) {
  if (Array.isArray(value)) return value.map(plain).join(" ");
  if (value?.parts) return value.parts.map(plain).join("");
  return value?.kind ? (value.text ?? value.at_ms ?? "") : (value ?? "");
}

export function tabs(links = [], label = "Pages") {
  if (!links.length) return false;
  const here = new URLSearchParams(location.hash.split("?")[1]);
  const fits = links.filter((link) => Object.entries(link.query ?? {}).every(([name, value]) => here.get(name) === value));
  const current = fits.sort((a, b) => Object.keys(b.query ?? {}).length - Object.keys(a.query ?? {}).length)[0];
  return html("nav", { class: "tabs", "aria-label": label },
    links.map((link) => html("a", { href: address(link), "aria-current": link === current && "page" }, link.text)));
}

function card(title, beside, ...content) {
  const head = (title || beside) && html("div", { class: "card-head" }, title && html("h2", {}, title), beside);
  return html("div", { class: "card" }, head, content);
}

const scrolling = (label, ...content) => html("div", { class: "scroll", tabindex: 0, role: "group", "aria-label": label }, content);

function table({ title, columns, rows, empty = "None.", actions = [] }, { filter = "", sort, descending, all }) {
  if (!rows.length) return card(title, false, html("p", { class: "empty" }, empty));
  const words = filter.toLowerCase();
  const matches = words ? rows.filter((row) => plain(row).toLowerCase().includes(words)) : [...rows];
  const matched = new Set(matches);
  const buttons = actions
    .map((action) => ({ ...action, rows: action.rows?.filter((name, at) => name && matched.has(rows[at])) }))
    .filter((action) => action.rows?.length !== 0);
  if (sort !== undefined) {
    collator ??= new Intl.Collator(undefined, { numeric: true });
    const compare = (a, b) => (typeof a === "number" && typeof b === "number" ? a - b : collator.compare(a, b));
    matches.sort((a, b) => compare(plain(a[sort]), plain(b[sort])) * (descending ? -1 : 1));
  }
  const shown = all ? matches : matches.slice(0, ROWS_AT_FIRST);
  const kinds = columns.map((_, at) => rows.some((row) => typeof row[at] === "number") && "number");
  const order = descending ? "descending" : "ascending";
  const head = columns.map((name, at) =>
    html("th", { scope: "col", class: kinds[at], "aria-sort": at === sort && order }, html("button", { "data-sort": at }, name)));
  const body = shown.map((row) => html("tr", {}, row.map((value, at) => {
    const classes = [kinds[at], value === 0 && "zero"].filter(Boolean).join(" ");
    return html("td", { class: classes || false, "data-label": columns[at] }, cell(value, true));
  })));
  const label = `Filter ${rows.length} rows`;
  const search = (filter || rows.length >= FILTER_FROM_ROWS) && html("input", { type: "search", "aria-label": label, placeholder: label });
  return card(title, (search || buttons.length > 0) && html("div", { class: "buttons" }, search, buttons.map((action) => cell(action))),
    scrolling(title || "Table", html("table", {}, html("thead", {}, html("tr", {}, head)), html("tbody", {}, body))),
    matches.length > shown.length && html("p", { class: "empty" }, html("button", { "data-all": true }, `Show all ${number(matches.length)}`)),
    !matches.length && html("p", { class: "empty" }, "No row contains this text."));
}

function line(kind, numbers, text) {
  return html("div", { class: `line ${kind}` }, numbers.map((lineNumber) => html("span", { class: "at", "data-at": lineNumber })), html("span", {}, text || " "));
}

function diff(lines) {
  const files = [];
  let before = 0, after = 0, file;
  for (const text of lines) {
    const hunk = /^@@ -(\d+)\S* \+(\d+)/.exec(text);
    if (text.startsWith("diff --git ")) {
      // A name may be quoted, and may contain " b/". If the two names differ, both are shown.
      const name = /^diff --git "?a\/(.*?)"? "?b\/\1"?$/.exec(text)?.[1] ?? text.slice("diff --git ".length);
      files.push((file = { name, lines: [], added: 0, removed: 0, inHunk: false }));
    } else if (!file) {
      continue;
    } else if (hunk) {
      [before, after, file.inHunk] = [+hunk[1], +hunk[2], true];
      file.lines.push(line("hunk", ["", ""], text));
    } else if (!file.inHunk || text[0] === "\\") {
      if (!/^(index |--- |\+\+\+ )/.test(text)) file.lines.push(line("hunk", ["", ""], text));
    } else {
      const kind = { "+": "added", "-": "removed" }[text[0]] ?? "";
      if (kind) file[kind] += 1;
      file.lines.push(line(kind, [kind === "added" ? "" : before++, kind === "removed" ? "" : after++], text));
    }
  }
  return files.map(({ name, lines: own, added, removed }) => html("details", { class: "file", open: true },
    html("summary", {}, html("code", {}, name), html("span", { class: "plus" }, `+${added}`), html("span", { class: "minus" }, `−${removed}`)),
    scrolling(name, html("div", { class: "lines" }, own))));
}

function text({ title, text: content, style = "prose" }) {
  if (!content) return card(title, false, html("p", { class: "empty" }, "Empty."));
  if (style === "prose") return card(title, false, html("p", { class: "prose" }, content));
  // A reversed column starts at its end, and stays there while the log grows.
  if (style === "log") return card(title, false, html("div", { class: "log" }, scrolling(title, html("pre", {}, content.replace(/\x1b\[[\d;]*[A-Za-z]/g, "")))));
  const every = content.replace(/\n$/, "").split("\n"), lines = every.slice(0, LINES_MAX);
  const numbered = () => scrolling(title, html("div", { class: "lines" }, lines.map((content, at) => line("", [at + 1], content))));
  return card(title, false, style === "diff" ? diff(lines) : numbered(),
    every.length > lines.length && html("p", { class: "empty" }, `Only the first ${number(LINES_MAX)} lines are shown.`));
}

function stages({ title, stages: all }) {
  const details = (detail) => [detail].flat().some(Boolean) && html("div", { class: "detail" }, cell(detail));
  const step = ({ name, status, detail }) => html("li", {},
    html("div", { class: "step" }, html("span", {}, cell(name)), cell(status)),
    details(detail));
  const stage = ({ name, status, steps, actions = [], detail }) => html("li", { class: `stage ${status.tone ?? ""}` },
    html("div", { class: "step" }, html("strong", {}, name), cell(status)),
    details(detail),
    html("ul", {}, steps.map(step)),
    actions.length > 0 && html("div", { class: "buttons" }, actions.map((action) => cell(action))));
  return [title && html("h2", {}, title), html("ol", { class: "stages" }, all.map(stage))];
}

function searchForm({ link, fields }) {
  const field = ({ label, parameter, text: typed, example }) => html("label", {}, label,
    html("input", { type: "text", name: parameter, value: typed, placeholder: example, autocomplete: "off", spellcheck: "false" }));
  return html("form", { class: "search", role: "search", "data-address": address(link) }, fields.map(field), html("button", {}, link.text));
}

function tree({ title, nodes }) {
  const item = ({ depth, time: at, summary, details }) => html("li", { "aria-level": depth + 1 },
    html("span", { class: "when" }, at && preciseTime(at.at_ms)),
    Array.from({ length: Math.min(depth, INDENTS_MAX) }, () => html("span", { class: "indent" })),
    html("div", {}, depth > INDENTS_MAX && `(${depth}) `, cell(summary), details.map((detail) => html("div", { class: "detail" }, cell(detail, true)))));
  return card(title, false, scrolling(title, html("ol", { class: "tree" }, nodes.map(item))));
}

export const descriptions = (facts) => html("dl", { class: "facts" }, Object.entries(facts)
  .filter(([, value]) => value !== null && value.length !== 0 && value.text !== "")
  .map(([name, value]) => [html("dt", {}, name), html("dd", {}, cell(value))]));

export const BLOCKS = {
  tiles: ({ tiles }) => html("dl", { class: "tiles" }, tiles.map(({ label, value, tone }) =>
    html("div", { class: `card ${tone ?? ""}` }, html("dt", {}, label), html("dd", {}, cell(value) || "–")))),
  grid: ({ title, tiles, caption }) => card(title, caption && html("span", {}, caption), html("dl", { class: "grid" }, tiles.map(({ label, value, tone }) =>
    html("div", { class: tone }, html("dt", {}, label), html("dd", {}, cell(value)))))),
  descriptionlist: ({ title, facts }) => card(title, false, descriptions(facts)),
  note: ({ text: content, tone }) => html("p", { class: `note ${tone ?? ""}` }, cell(content)),
  search: searchForm,
  tree,
  table,
  text,
  stages,
  source: (block) => card(block.title, cell(block.details), source(block)),
  document: (block) => card(block.title, cell(block.details), markdown(block)),
  directory: (block) => directory(block, cell),
  toolbar: (block, chosen) => toolbar(block, chosen, cell),
  quorum: (block) => card(block.title, false, quorum(block, cell)),
  graph: (block, chosen) => card(block.title, tabs(block.tabs, "Graphs"),
    block.nodes.length ? scrolling(block.title, graph(block, chosen)) : html("p", { class: "empty" }, "No functions.")),
  timeline: (block) => card(block.title, tabs(block.tabs, "Parts of the timeline"), timeline(block, cell, descriptions)),
  chart: (block, chosen) => card(block.title, false, chart(block, chosen)),
};
