// Signs in, follows the page that the address names, and sends clicks to the gateway.

import { BLOCKS, buttonText, cell, descriptions, tabs } from "./blocks.js";
import { address, html, patch } from "./dom.js";
import { prepareImages } from "./files.js";
import { prepare } from "./pictures.js";

const RETRY_MS = 2000, TOAST_MS = 6000;
const one = (selector) => document.querySelector(selector);
const [main, dialog, form] = [one("main"), one("dialog"), one("#sign-in")];

let watching = new AbortController();
let page = { title: "" }, sections = [], paused = false, connection = "";

function request(path, options = {}, token = sessionStorage.token) {
  return fetch(`api/${path}`, { ...options, headers: { Authorization: `Bearer ${token}` } });
}

const pagePath = () => `pages/${/^#\/([\w.-]+(\?.*)?)$/.exec(location.hash)?.[1] ?? "overview"}`;
const problem = async (response) => (await response.json().catch(() => ({}))).detail ?? `The gateway responded with ${response.status}.`;

// Signing in.

async function signIn(ticket) {
  const response = await request("session", { method: "POST" }, ticket).catch(() => null);
  if (!response?.ok) return promptForKey(response ? await problem(response) : "The gateway does not respond.");
  sessionStorage.token = (await response.json()).token;
  form.reset();
  open();
}

async function signOut() {
  const response = await request("session", { method: "DELETE" }).catch(() => null);
  const isEnded = response?.ok || response?.status === 401;
  const others = isEnded ? "Gateways on other machines accept" : "The gateway did not confirm it, and still accepts";
  promptForKey(`You are signed out in this tab. ${others} a copy of the session until it expires, or its access key ends.`);
}

function promptForKey(rejection = "") {
  watching.abort();
  sessionStorage.removeItem("token");
  clear();
  for (const selector of ["#head", "#menu nav", "#user"]) one(selector).replaceChildren();
  [form.hidden, one("#leave").hidden, one("#rejection").textContent, document.title] = [false, true, rejection, "Sign in · Sixfold"];
  one("fieldset").hidden = !crypto.subtle; // browsers sign only on HTTPS and on localhost
}

/** Makes the ticket that `tokens.py` describes. */
async function ticketOf({ key, secret, token }) {
  const bytes = (text) => new TextEncoder().encode(text);
  const hex = (data) => [...new Uint8Array(data)].map((byte) => byte.toString(16).padStart(2, "0")).join("");
  const id = hex(crypto.getRandomValues(new Uint8Array(16)));
  const claims = { purpose: "ticket", id, signed_s: Math.floor(Date.now() / 1000), access_key: key.trim(), session_token: token.trim() };
  const content = btoa(String.fromCharCode(...bytes(JSON.stringify(claims)))).replaceAll("+", "-").replaceAll("/", "_");
  const signer = await crypto.subtle.importKey("raw", bytes(secret.trim()), { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
  return `${content}.${hex(await crypto.subtle.sign("HMAC", signer, bytes(`sixfold dashboard v1\n${content}`)))}`;
}

// Drawing.

function clear() {
  for (const { chosen } of sections) chosen.close?.();
  [page, sections] = [{ title: "" }, []];
  one("#blocks").replaceChildren();
}

function drawMenu({ user, menu }) {
  const here = pagePath().slice("pages/".length).split("?")[0];
  const groups = [...new Set(menu.map((link) => link.group))].map((group) => [
    group && html("p", {}, group),
    menu.filter((link) => link.group === group).map((link) => html("a", { href: address(link), "aria-current": link.panel === here && "page" }, link.text)),
  ]);
  patch(one("#menu nav"), html("nav", { "aria-label": "Panels" }, groups));
  [one("#user").textContent, one("#leave").hidden] = [user, false];
}

function drawHead() {
  const { title, status, trail = [], actions = [] } = page, isLive = page.refresh_s !== null;
  const [state, tone, does] = connection ? [connection, "bad", "Try again"]
    : !isLive ? ["Refresh", "", "Read again"] : paused ? ["Paused", "warning", "Resume updates"] : ["Live", "good", "Pause updates"];
  document.title = `${title} · Sixfold`;
  patch(one("#head"), html("div", { id: "head" },
    html("nav", { class: "trail", "aria-label": "Pages above", hidden: !trail.length }, trail.map((link) => cell(link))),
    html("div", { class: "title" }, html("h1", {}, title), html("span", {}, cell(status)),
      html("div", { class: "buttons" }, actions.map((action) => cell(action))),
      html("button", { id: "live", class: `status ${tone}`, title: does }, state)),
    tabs(page.tabs)));
}

function drawBlock(at) {
  const { block, chosen } = sections[at], old = one("#blocks").children[at];
  const fresh = html("section", { "data-at": at, "data-key": `${block.kind} ${block.title ?? ""}` }, BLOCKS[block.kind](block, chosen));
  if (old) patch(old, fresh);
  else one("#blocks").append(fresh);
}

function draw(head, blocks) {
  page = head;
  drawHead();
  for (const { chosen } of sections.splice(blocks.length)) {
    chosen.close?.();
    one("#blocks").lastChild.remove();
  }
  blocks.forEach((block, at) => {
    if (block === null) return; // it has not changed
    const old = sections[at], isSame = old?.block.kind === block.kind && old.block.title === block.title;
    if (!isSame) old?.chosen.close?.();
    sections[at] = { block, chosen: isSame ? old.chosen : {} };
    drawBlock(at);
  });
}

/** Marks and returns the heading or line that the parameter `at` of the address names. */
function markAnchor() {
  const name = new URLSearchParams(location.hash.split("?")[1]).get("at");
  const target = name ? one(`[data-anchor="${CSS.escape(name)}" i]`) : null;
  one(".marked")?.classList.remove("marked");
  target?.classList.add("marked");
  return target;
}

// Following a page. `EventSource` cannot send a token, so this reads the server-sent events itself.

async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", read; !(read = await reader.read()).done; ) {
    const parts = (rest + read.value).split("\n\n");
    rest = parts.pop();
    for (const part of parts) if (part.startsWith("data: ")) yield JSON.parse(part.slice("data: ".length));
  }
}

async function watch({ isNew = false } = {}) {
  watching.abort();
  const { signal } = (watching = new AbortController());
  main.ariaBusy = String(isNew);
  const show = (head, blocks) => {
    if (signal.aborted) return;
    if (isNew) clear();
    draw(head, blocks);
    if (isNew) {
      scrollTo(0, 0);
      markAnchor()?.scrollIntoView();
      main.focus({ preventScroll: true });
      performance.mark("drawn");
    }
    [isNew, main.ariaBusy] = [false, "false"];
  };
  while (!signal.aborted) {
    try {
      const response = await request(pagePath(), { signal });
      if (response.status === 401) return promptForKey(await problem(response));
      connection = "";
      if (!response.ok) {
        const note = { kind: "note", text: await problem(response), tone: "bad" };
        const title = { 403: "Not allowed", 404: "Not found" }[response.status] ?? "Not available";
        show({ title, trail: [{ kind: "link", text: "Overview", panel: "overview" }], refresh_s: null }, [note]);
        const session = await request("session", { signal }); // a page that is shown brings the menu itself
        if (session.ok) drawMenu(await session.json());
        if (response.status < 500) return;
      } else {
        for await (const event of events(response)) {
          await prepare(event.blocks ?? []);
          await prepareImages(event.blocks ?? []);
          if (event.menu) drawMenu(event);
          else show(event.page, event.blocks);
          if (event.page && (paused || document.hidden || page.refresh_s === null)) return signal.aborted || watching.abort();
        }
      }
    } catch (error) {
      if (signal.aborted) return;
      if (!(error instanceof TypeError)) reportError(error);
      connection = "No connection";
      if (isNew) show({ title: "The gateway does not respond" }, []);
      else drawHead();
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

function open() {
  const ticket = /^#ticket=([\w.=-]+)$/.exec(location.hash)?.[1];
  if (ticket) {
    history.replaceState(null, "", "#/overview");
    return signIn(ticket);
  }
  if (!sessionStorage.token) return promptForKey();
  [form.hidden, paused, one("#toggle").ariaExpanded] = [true, false, "false"];
  dialog.close();
  one("#toast:not(.busy)")?.replaceChildren();
  watch({ isNew: true });
}

// Actions.

let toastTimer;
function toast(content, tone, stays = ["warning", "bad"].includes(tone)) {
  clearTimeout(toastTimer);
  Object.assign(one("#toast"), { className: tone }).replaceChildren(cell(content));
  if (!stays) toastTimer = setTimeout(() => one("#toast").replaceChildren(), TOAST_MS);
}

/** Resolves to what the person has typed, or to null if they cancel. `rejection` says why the draft was not accepted. */
function confirmed(action, { text = action.text ?? "", key = "" } = {}, rejection = "") {
  const { confirm, prompt, about, rows, tone, has_key } = action, field = one("#text textarea"), keyField = one("#key input");
  [one("#question").textContent, one("#text span").textContent, one("#text").hidden] = [confirm, prompt ?? "", !prompt];
  [keyField.value, one("#key").hidden] = [key, !has_key];
  const list = rows ? html("ul", { tabindex: 0, "aria-label": "Rows" }, rows.map((name) => html("li", {}, name))) : "";
  one("#about").replaceChildren(descriptions(about), list);
  Object.assign(field, { value: text, rows: Math.min(Math.max(text.split("\n").length, 3), 16), spellcheck: !action.text && !has_key });
  Object.assign(one("dialog .note"), { textContent: rejection, hidden: !rejection });
  Object.assign(one("#confirm"), { textContent: buttonText(action), className: tone ?? "good" });
  dialog.returnValue = "";
  dialog.showModal();
  (prompt ? field : one("#cancel")).focus();
  return new Promise((resolve) => {
    // The event of the previous dialog can arrive after this one has opened.
    dialog.onclose = () => dialog.open || resolve(dialog.returnValue === "confirm" ? { text: field.value, key: keyField.value } : null);
  });
}

const running = new Set();
/** `action` is a copy from the moment of the click. So the request has what the dialog showed, however the page changes. */
async function act(action, draft, rejection) {
  const { id, label, prompt, rows } = action, path = pagePath();
  const typed = await confirmed(action, draft, rejection), body = JSON.stringify({ action: id, ...typed, rows });
  if (typed === null || running.has(body)) return;
  running.add(body);
  toast(`${label} …`, "busy", true);
  const response = await request(path, { method: "POST", body }).catch(() => null);
  running.delete(body);
  if (prompt && [400, 413, 422].includes(response?.status) && path === pagePath()) { // the person can correct the text
    one("#toast").replaceChildren();
    return act(action, typed, await problem(response));
  }
  if (response?.ok) {
    const { message, tone } = await response.json();
    toast(message || `${label}: done.`, tone);
  } else toast(response ? `${label}: ${await problem(response)}` : `${label}: no response came, so it may or may not be done.`, "bad");
  if (sessionStorage.token) watch({ isNew: main.ariaBusy === "true" });
}

function choose(target, change) {
  const at = Number(target.closest("section").dataset.at);
  Object.assign(sections[at].chosen, change(sections[at].chosen));
  drawBlock(at);
}

function linkLine(line) {
  const [panel, query] = location.hash.split("?"), parameters = new URLSearchParams(query);
  parameters.set("at", line.dataset.anchor);
  history.replaceState(null, "", `${panel}?${parameters}`);
  markAnchor();
}

async function copy(code) {
  try {
    await navigator.clipboard.writeText(code.textContent);
    toast("Copied.", "good");
  } catch { // browsers have a clipboard only on HTTPS and on localhost
    getSelection().selectAllChildren(code);
    toast("The browser does not allow this. The text is selected: copy it with the keyboard.", "warning");
  }
}

const BUTTONS = {
  skip: () => main.focus(),
  toggle: (button) => (button.ariaExpanded = String(button.ariaExpanded !== "true")),
  cancel: () => dialog.close(),
  confirm: () => dialog.close("confirm"),
  leave: signOut,
  theme() {
    const root = document.documentElement, system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
    localStorage.theme = root.dataset.theme = (root.dataset.theme ?? system) === "dark" ? "light" : "dark";
  },
  live() {
    paused = !paused && !connection && page.refresh_s !== null;
    drawHead();
    if (paused) watching.abort();
    else watch();
  },
};

document.addEventListener("click", ({ target, detail }) => {
  const button = target.closest("button"), data = button?.dataset ?? {};
  if (!target.closest(".menu summary, .menu input")) one(".menu[open]")?.removeAttribute("open");
  if (data.action && detail > 1) return; // the second half of a double click could hit the row that has moved up
  if (data.action) act(JSON.parse(data.action));
  else if (data.sort) choose(button, (old) => ({ sort: +data.sort, descending: old.sort === +data.sort && !old.descending }));
  else if ("all" in data) choose(button, () => ({ all: true }));
  else if ("copy" in data) copy(button.previousSibling);
  else if (target.matches(".source .at")) linkLine(target.parentNode);
  else if (target.closest("#toast")) one("#toast").replaceChildren();
  else BUTTONS[button?.id]?.(button);
});
document.addEventListener("input", ({ target }) => target.type === "search" && choose(target, () => ({ filter: target.value })));
document.addEventListener("keydown", (event) => {
  const search = one(".card-head input[type=search]") ?? one(".menu input");
  if (event.key === "Escape") one("#toast").replaceChildren();
  if (event.key === "Escape" && one(".menu[open]")) {
    one(".menu[open] summary").focus();
    one(".menu[open]").open = false;
  }
  if (event.key === "Enter" && event.target.matches(".menu input")) one(".menu .choices a")?.click();
  if (event.key !== "/" || !search || event.target.matches("input, textarea")) return;
  event.preventDefault();
  search.closest("details")?.setAttribute("open", "");
  search.focus();
});
// A hidden tab costs the gateway nothing.
document.addEventListener("visibilitychange", () => {
  if (paused || page.refresh_s === null || !sessionStorage.token || main.ariaBusy === "true") return;
  if (document.hidden) watching.abort();
  else watch();
});
form.addEventListener("submit", async (event) => {
  event.preventDefault();
  signIn(await ticketOf(Object.fromEntries(new FormData(form))));
});
one("#blocks").addEventListener("submit", (event) => {
  event.preventDefault();
  const target = event.target.dataset.address;
  location.hash = `${target}${target.includes("?") ? "&" : "?"}${new URLSearchParams(new FormData(event.target))}`;
});
addEventListener("hashchange", open);
matchMedia("(max-width: 720px)").addEventListener("change", () => sections.forEach((_, at) => drawBlock(at)));

if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme;
open();
