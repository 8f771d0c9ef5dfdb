// The log viewer: shows a bounded number of lines as plain text, newest last.
"use strict";
{
  const MAX_LINES = 5000;
  // Seconds of log that a reconnect requests again, because lines from some nodes may have been delayed.
  const OVERLAP = 60;
  const LOST = "The connection is lost";
  const box = document.querySelector("#logs");
  const list = document.querySelector("#lines");
  const filter = document.querySelector("#filter");
  const told = document.querySelector("#told");
  const hold = document.querySelector("#hold");
  const download = document.querySelector("#download");
  let stream = null;
  let waiting = [];
  let timer = 0;
  // The time of the last line of each task's streams.
  let heard = new Map();
  const source = ([, task, node, kind]) => `${task} ${node} ${kind}`;
  const missing = document.querySelector("#missing");
  const { task, service } = box.dataset;
  const whose = () => (task ? { task } : service ? { service } : { name: filter.whose.value.trim() });

  function hue(name) {
    let sum = 0;
    for (const letter of name) sum = (sum * 31 + letter.charCodeAt(0)) % 9973;
    return `h${sum % 10}`;
  }
  function marked(text, words) {
    const span = document.createElement("span");
    let rest = text;
    for (let at; words && (at = rest.toLowerCase().indexOf(words)) >= 0; rest = rest.slice(at + words.length)) {
      const mark = document.createElement("mark");
      mark.textContent = rest.slice(at, at + words.length);
      span.append(rest.slice(0, at), mark);
    }
    span.append(rest);
    return span;
  }
  function row([at, task, node, kind, text], words) {
    const line = document.createElement("li");
    const time = document.createElement("time");
    const moment = new Date(at * 1000);
    time.dateTime = moment.toISOString();
    const isToday = moment.toDateString() === new Date().toDateString();
    const day = isToday ? "" : `${moment.toLocaleDateString([], { month: "short", day: "numeric" })} `;
    time.textContent = day + moment.toLocaleTimeString([], { hour12: false });
    const who = document.createElement("b");
    who.className = hue(task);
    who.textContent = task;
    who.title = `on ${node}`;
    line.className = kind;
    line.append(time, who, marked(text, words));
    return line;
  }
  function say(text) {
    const line = document.createElement("li");
    line.className = "said";
    line.textContent = text;
    list.append(line);
  }
  // Show a warning above the log, where new lines cannot scroll it away.
  function warn(text) {
    if ([...missing.children].some((shown) => shown.textContent === text)) return;
    const note = document.createElement("p");
    note.className = "problem-text";
    note.textContent = text;
    missing.append(note);
  }
  function show(lines) {
    if (hold.getAttribute("aria-pressed") === "true") {
      waiting = [...waiting, ...lines].slice(-MAX_LINES);
      told.textContent = `${waiting.length} new lines`;
      return;
    }
    const below = list.scrollHeight - list.scrollTop - list.clientHeight < 40;
    const words = filter.q.value.trim().toLowerCase();
    list.append(...lines.slice(-MAX_LINES).map((line) => row(line, words)));
    while (list.childElementCount > MAX_LINES) list.firstElementChild.remove();
    told.textContent = `${list.childElementCount} lines`;
    if (below) list.scrollTop = list.scrollHeight;
  }
  function begin() {
    list.replaceChildren();
    missing.replaceChildren();
    waiting = [];
    heard = new Map();
    const words = filter.q.value.trim();
    const until = filter.until.value && filter.until.validity.valid ? Date.parse(filter.until.value) / 1000 : "";
    const query = { ...whose(), q: words, since: filter.since.value, until };
    download.search = new URLSearchParams(query);
    download.hidden = query.name === "";
    if (query.name === "") {
      stream?.close();
      stream = null;
      told.textContent = "Enter the name of a stack or service.";
      return;
    }
    told.textContent = words ? `Searching for “${words}”…` : "Reading…";
    connect(query);
  }
  // When the connection is lost, the lines stay on the page and the next connection resumes after them.
  function connect(query) {
    stream?.close();
    const before = new Map(heard);
    const after = heard.size ? { after: Math.floor(Math.max(...heard.values())) - OVERLAP } : {};
    const mine = stream = new EventSource(`/lines?${new URLSearchParams({ ...query, ...after })}`);
    const again = (why) => {
      mine.close();
      told.textContent = `${why}; trying again…`;
      setTimeout(() => { if (stream === mine) connect(query); }, 2000);
    };
    mine.addEventListener("open", () => { if (told.textContent.startsWith(LOST)) told.textContent = "Reading…"; });
    mine.addEventListener("lines", (event) => {
      const { lines, notes } = JSON.parse(event.data);
      const fresh = lines.filter((line) => line[0] > (before.get(source(line)) ?? -1));
      for (const line of fresh) heard.set(source(line), line[0]);
      show(fresh);
      notes.forEach(warn);
    });
    mine.addEventListener("end", (event) => {
      told.textContent = `${list.childElementCount} lines`;
      say(JSON.parse(event.data));
      mine.close();
    });
    mine.addEventListener("lost", (event) => again(`${LOST}: ${JSON.parse(event.data)}`));
    mine.addEventListener("error", () => { again(LOST); reloadIfLoggedOut(); });
  }
  filter.addEventListener("input", () => { clearTimeout(timer); timer = setTimeout(begin, 250); });
  filter.addEventListener("submit", (event) => { event.preventDefault(); begin(); });
  hold.addEventListener("click", () => {
    const on = hold.getAttribute("aria-pressed") !== "true";
    hold.setAttribute("aria-pressed", String(on));
    hold.textContent = on ? "Resume" : "Pause";
    if (!on) { const lines = waiting; waiting = []; show(lines); }
  });
  addEventListener("pagehide", () => stream?.close());
  if (filter.until.dataset.seconds) {
    const until = new Date(filter.until.dataset.seconds * 1000);
    // The field has local time, without a zone.
    filter.until.valueAsNumber = until.getTime() - until.getTimezoneOffset() * 60000;
  }
  begin();
}
