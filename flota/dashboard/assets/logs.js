// Lines of a service's logs: text, newest last, at most so many.
"use strict";
{
  const MOST = 5000;
  const box = document.querySelector("#logs");
  const list = document.querySelector("#lines");
  const filter = document.querySelector("#filter");
  const told = document.querySelector("#told");
  const hold = document.querySelector("#hold");
  let stream = null;
  let waiting = [];
  let timer = 0;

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
    time.textContent = moment.toLocaleTimeString([], { hour12: false });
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
  function show(lines) {
    if (hold.getAttribute("aria-pressed") === "true") {
      waiting = [...waiting, ...lines].slice(-MOST);
      told.textContent = `${waiting.length} lines wait`;
      return;
    }
    const below = list.scrollHeight - list.scrollTop - list.clientHeight < 40;
    const words = filter.q.value.trim().toLowerCase();
    list.append(...lines.slice(-MOST).map((line) => row(line, words)));
    while (list.childElementCount > MOST) list.firstElementChild.remove();
    told.textContent = `${list.childElementCount} lines`;
    if (below) list.scrollTop = list.scrollHeight;
  }
  function begin() {
    stream?.close();
    list.replaceChildren();
    waiting = [];
    const words = filter.q.value.trim();
    const reading = told.textContent = words ? `Searching for “${words}”…` : "Reading…";
    const whose = box.dataset.task ? { task: box.dataset.task } : { service: box.dataset.service };
    const query = new URLSearchParams({ ...whose, q: words, since: filter.since.value });
    const mine = stream = new EventSource(`/lines?${query}`);
    mine.addEventListener("open", () => { list.replaceChildren(); told.textContent = reading; });
    mine.addEventListener("lines", (event) => {
      const { lines, notes } = JSON.parse(event.data);
      show(lines);
      notes.forEach(say);
    });
    mine.addEventListener("end", (event) => { say(JSON.parse(event.data)); mine.close(); });
    // Browsers do not try again after an error status, such as that of a front door between two managers.
    mine.addEventListener("error", () => {
      told.textContent = "The connection is lost; trying again…";
      if (mine.readyState !== EventSource.CLOSED) return;
      reloadIfLoggedOut();
      setTimeout(() => { if (stream === mine) begin(); }, 2000);
    });
  }
  filter.addEventListener("input", () => { clearTimeout(timer); timer = setTimeout(begin, 250); });
  filter.addEventListener("submit", (event) => { event.preventDefault(); begin(); });
  hold.addEventListener("click", () => {
    const on = hold.getAttribute("aria-pressed") !== "true";
    hold.setAttribute("aria-pressed", String(on));
    hold.textContent = on ? "Go on" : "Pause";
    if (!on) { const lines = waiting; waiting = []; show(lines); }
  });
  addEventListener("pagehide", () => stream?.close());
  begin();
}
