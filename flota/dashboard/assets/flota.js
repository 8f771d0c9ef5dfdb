// Behaviour shared by all pages: live updates, keyboard shortcuts, search and confirmations. Pages also work without it.
"use strict";
const $ = (selector) => document.querySelector(selector);
// A one-time login link renders the overview page, so replace the link with that page's URL.
if (location.pathname.startsWith("/enter/")) history.replaceState(null, "", "/");

// Open a stream (streams.py), and call the handler of each event. None is called after the result's `close`.
function listen(address, handlers) {
  const url = new URL(address, location);
  url.protocol = url.protocol.replace("http", "ws");
  url.hash = "";
  const socket = new WebSocket(url);
  socket.onopen = handlers.open;
  socket.onclose = handlers.close;
  socket.onmessage = (message) => {
    const [event, data] = JSON.parse(message.data);
    handlers[event](data);
  };
  return {
    close() {
      socket.onmessage = socket.onclose = null;
      // Browsers log an error if a socket is closed before it has opened.
      if (socket.readyState === WebSocket.CONNECTING) socket.onopen = () => socket.close();
      else socket.close();
    },
  };
}

// --- live updates: one stream, closed while the tab is hidden ---
const live = $("#live");
let stream = null;
let lostSince = 0;
const morphing = {
  morphStyle: "outerHTML",
  ignoreActiveValue: true,
  callbacks: {
    // Keep typed input and content that scripts fill in. Such elements need an id, or the morph replaces them.
    beforeNodeMorphed: (old) => !(old.dataset && ("keep" in old.dataset || old.value !== old.defaultValue && old.matches("input"))),
    // Keep the open state of <details> elements.
    beforeAttributeUpdated: (name, node) => !(name === "open" && node.localName === "details"),
  },
};

function follow() {
  if (stream || !live || !("live" in live.dataset) || document.hidden) return;
  // Send the page's id, so that the server's first update has only the changes since the page was rendered.
  const address = new URL(location.href);
  address.searchParams.set("page", live.dataset.live);
  stream = listen(address, {
    open() { lostSince = 0; $("#lost").hidden = true; },
    live: update,
    unanswered(why) {
      $("#unanswered span").textContent = why;
      $("#unanswered").hidden = false;
    },
    gone: reload,
    close() {
      // The server ends a user's stream periodically, so the first attempt follows at once.
      setTimeout(follow, lostSince ? 2000 : 300);
      if (lostSince) reloadIfLoggedOut();
      lostSince ||= Date.now();
      if (Date.now() - lostSince > 1500) $("#lost").hidden = false;
      stream = null;
    },
  });
}
function update(parts) {
  $("#unanswered").hidden = true;
  live.classList.add("moves");
  if ("" in parts) {
    Idiomorph.morph(live, parts[""], { ...morphing, morphStyle: "innerHTML" });
  } else {
    for (const [id, html] of Object.entries(parts)) {
      const old = document.getElementById(id);
      if (old) Idiomorph.morph(old, html, morphing);
    }
  }
  tellTimes();
  light(lit);
}
// Do not reload while a form is being submitted, or the response with its result would be lost.
function reload() { if (!isSending()) location.reload(); }
// If the session has ended, reload to show the login page.
function reloadIfLoggedOut() {
  fetch("/search?q=").then((answer) => { if (answer.status === 401) reload(); }, () => {});
}
function rest() { if (stream) { stream.close(); stream = null; } }
document.addEventListener("visibilitychange", () => (document.hidden ? rest() : follow()));
addEventListener("pagehide", rest);
addEventListener("pageshow", follow);

// --- relative times, and times of day in the browser's time zone ---
const minutes = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
const timeFormats = {
  minutes: new Intl.DateTimeFormat([], minutes),
  seconds: new Intl.DateTimeFormat([], { ...minutes, second: "2-digit" }),
  date: new Intl.DateTimeFormat([], { ...minutes, second: "2-digit", month: "short", day: "numeric" }),
};
function tellTimes() {
  for (const time of document.querySelectorAll("[data-local]")) {
    const text = timeFormats[time.dataset.local].format(new Date(time.dateTime ?? time.value * 1000));
    if (time.textContent !== text) time.textContent = text;
  }
  const now = Date.now();
  for (const time of document.querySelectorAll("time[data-ago]")) {
    const seconds = Math.max(0, (now - Date.parse(time.dateTime)) / 1000);
    let text = seconds < 5 ? "now" : seconds < 60 ? `${Math.floor(seconds)} s ago` : seconds < 3600 ? `${Math.floor(seconds / 60)} min ago`
      : seconds < 172800 ? `${Math.floor(seconds / 3600)} h ago` : `${Math.floor(seconds / 86400)} days ago`;
    if (time.dataset.ago === "for") text = text === "now" ? "" : `for ${text.slice(0, -4)}`;
    if (time.textContent !== text) time.textContent = text;
  }
}
tellTimes();
setInterval(tellTimes, 5000);

// --- highlighting of one service's tasks, and tooltips ---
let lit = "";
function light(name) {
  lit = name;
  const map = $(".map");
  if (!map) return;
  map.classList.toggle("lights", Boolean(name));
  for (const cell of map.querySelectorAll(".cell")) cell.classList.toggle("lit", cell.dataset.s === name);
}
const tip = $("#tip");
document.addEventListener("pointerover", (event) => {
  const told = event.target.closest?.("[data-tip]");
  if (tip) tip.hidden = !told;
  if (told) {
    tip.textContent = told.dataset.tip;
    const place = told.getBoundingClientRect();
    const left = Math.min(place.left, innerWidth - tip.offsetWidth - 8);
    tip.style.left = `${Math.max(8, left)}px`;
    tip.style.top = `${place.bottom + 6 + tip.offsetHeight > innerHeight ? place.top - tip.offsetHeight - 6 : place.bottom + 6}px`;
  }
  const service = event.target.closest?.("[data-lights]")?.dataset.lights || "";
  if (service !== lit) light(service);
});

// --- keyboard shortcuts ---
const places = { o: "/", s: "/services", t: "/stacks", n: "/nodes", r: "/resources", h: "/history" };
let going = 0;
document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.closest("input, textarea, select, #terminal, dialog[open]")) return;
  if (event.key === "/") { event.preventDefault(); openSearch(); }
  else if (event.key === "?") $("#help").showModal();
  else if (event.key === "g") going = Date.now();
  else if (Date.now() - going < 1500 && places[event.key]) location.href = places[event.key];
});

// --- search ---
const search = $("#search");
const words = $("#words");
let asked = 0;
function openSearch() { search.showModal(); words.select(); look(); }
async function look() {
  const mine = ++asked;
  const answer = await fetch(`/search?q=${encodeURIComponent(words.value)}`).catch(() => null);
  if (answer?.status === 401 && !$("#editor")) reload();
  if (!answer?.ok || mine !== asked) return;
  Idiomorph.morph($("#found"), await answer.text(), { morphStyle: "innerHTML" });
  choose(0);
}
function choose(step) {
  const rows = [...document.querySelectorAll("#found a")];
  const now = rows.findIndex((row) => row.getAttribute("aria-selected") === "true");
  const next = step ? Math.max(0, Math.min(rows.length - 1, now + step)) : 0;
  rows.forEach((row, index) => row.setAttribute("aria-selected", String(index === next)));
  if (!rows[next]) return;
  rows[next].id = `found-${next}`;
  words.setAttribute("aria-activedescendant", rows[next].id);
  rows[next].scrollIntoView({ block: "nearest" });
}
$("#find")?.addEventListener("click", openSearch);
words?.addEventListener("input", look);
words?.addEventListener("keydown", (event) => {
  if (event.key === "ArrowDown" || event.key === "ArrowUp") { event.preventDefault(); choose(event.key === "ArrowDown" ? 1 : -1); }
  if (event.key === "Enter") { event.preventDefault(); $("#found [aria-selected=true]")?.click(); }
});
for (const dialog of document.querySelectorAll("dialog")) {
  dialog.addEventListener("click", (event) => { if (event.target === dialog) dialog.close(); });
}

// --- light and dark theme ---
$("#theme")?.addEventListener("click", () => {
  const root = document.documentElement;
  const dark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = dark ? "light" : "dark";
  document.cookie = `theme=${root.dataset.theme}; path=/; max-age=31536000; samesite=strict`;
});

// --- filtering and sorting: the server does both, so a live page only needs a stream for its new address ---
let filterTimer = 0;
document.addEventListener("input", (event) => {
  const form = event.target.closest("#list-filter");
  if (!form) return;
  if (!("live" in live.dataset)) {
    if (event.target.name === "sort") form.submit();
    return;
  }
  clearTimeout(filterTimer);
  filterTimer = setTimeout(() => {
    history.replaceState(null, "", `?${new URLSearchParams([...new FormData(form)].filter(([, value]) => value))}`);
    rest();
    follow();
  }, 200);
});

// --- unsaved text in an editor; a page with a plan or an error begins with unsaved text ---
const editor = $("#editor");
let isSubmitting = false;
editor?.addEventListener("submit", () => { isSubmitting = true; });
if (editor) addEventListener("beforeunload", (event) => {
  const isEdited = [...editor.querySelectorAll("input, textarea")].some((field) => field.value !== field.defaultValue);
  if (!isSubmitting && (isEdited || "unsaved" in editor.dataset)) event.preventDefault();
  isSubmitting = false;
});

// --- forms ---
function isConfirmed(question, findings = []) {
  const ask = $("#ask");
  const paragraph = (textContent) => Object.assign(document.createElement("p"), { className: "warning", textContent });
  $("#ask-findings").replaceChildren(...findings.map(paragraph));
  $("#ask-text").textContent = question;
  ask.returnValue = "";
  ask.showModal();
  return new Promise((resolve) => { ask.onclose = () => resolve(ask.returnValue === "yes"); });
}
const post = (url, body, headers) => fetch(url, { method: "POST", body, headers, redirect: "manual" }).catch(() => null);
// The findings of a dry run, and the value that confirms them (questions.py).
const dryRunOf = (answer) => (answer?.headers.get("Content-Type")?.startsWith("application/json") ? answer.json() : null);
document.addEventListener("submit", async (event) => {
  const question = event.target.dataset.ask;
  if (!question) return;
  event.preventDefault();
  // Clone the form: while the confirmation is open, a live update could point the original at another object.
  const form = event.target.cloneNode(true);
  form.hidden = true;
  delete form.dataset.ask;
  const answer = "warns" in form.dataset ? await post(`${form.action}/check`, new URLSearchParams(new FormData(form))) : null;
  // The action is refused, or would change nothing. The next page says so.
  if (answer?.type === "opaqueredirect") return location.reload();
  const dryRun = await dryRunOf(answer);
  if (dryRun) form.append(Object.assign(document.createElement("input"), { name: "confirmed", value: dryRun.confirmed }));
  if (await isConfirmed(question, dryRun?.findings)) document.body.appendChild(form).requestSubmit();
});
// No page may receive a file or a secret's content. To keep them after a refusal, stay on the page while they are sent.
addEventListener("submit", async (event) => {
  const form = event.target;
  if (event.defaultPrevented || form.enctype !== "multipart/form-data") return;
  event.preventDefault();
  const fields = new FormData(form);
  const send = () => post(form.action, fields, { Accept: "text/plain" });
  let answer = await send();
  for (let dryRun; (dryRun = await dryRunOf(answer)); answer = await send()) {
    if (!(await isConfirmed(dryRun.question, dryRun.findings))) return allowSending();
    fields.set("confirmed", dryRun.confirmed);
  }
  if (answer?.type === "opaqueredirect") {
    form.reset();
    location.href = form.elements.back.value;
    return;
  }
  const refusal = form.querySelector("[role=alert]");
  refusal.textContent = answer ? await reasonOf(answer) : "The dashboard does not answer.";
  refusal.hidden = false;
  allowSending();
});
async function reasonOf(answer) {
  const text = await answer.text();
  if (!answer.headers.get("Content-Type")?.startsWith("text/html")) return text;
  return new DOMParser().parseFromString(text, "text/html").querySelector("p")?.textContent ?? answer.statusText;
}
document.addEventListener("click", async (event) => {
  const step = event.target.closest("[data-step]");
  if (step) {
    const field = step.parentElement.querySelector("input");
    field.value = Math.max(0, (parseInt(field.value, 10) || 0) + Number(step.dataset.step));
  }
  const copy = event.target.closest("[data-copy]");
  if (copy) {
    await navigator.clipboard.writeText(document.getElementById(copy.dataset.copy).textContent);
    copy.textContent = "Copied";
  }
  event.target.closest(".note button")?.parentElement.remove();
});
for (const note of document.querySelectorAll(".note:not(.bad)")) setTimeout(() => note.remove(), 8000);
