// The log viewer: shows a bounded number of lines as plain text, newest last.
"use strict";
{
  const MAX_LINES = 5000;
  // The rows that one frame adds, so that the tab keeps responding.
  const FRAME_LINES = 200;
  // Seconds of log that a reconnect requests again, because lines from some nodes may have been delayed.
  const OVERLAP = 60;
  const LOST = "The connection is lost";
  const box = document.querySelector("#logs");
  const list = document.querySelector("#lines");
  const filter = document.querySelector("#filter");
  const told = document.querySelector("#told");
  const hold = document.querySelector("#hold");
  const download = document.querySelector("#download");
  const missing = document.querySelector("#missing");
  const older = document.querySelector("#older");
  const clock = new Intl.DateTimeFormat([], { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
  const calendar = new Intl.DateTimeFormat([], { month: "short", day: "numeric" });
  let stream = null;
  let timer = 0;
  let frame = 0;
  // The state of the current query. `waiting` holds the lines that have no row yet.
  let log = null;
  const source = ([, task, node, kind]) => `${task} ${node} ${kind}`;
  const { task, service } = box.dataset;
  const whose = () => (task ? { task } : service ? { service } : { name: filter.whose.value.trim() });
  const isPaused = () => hold.getAttribute("aria-pressed") === "true";
  const counted = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

  function hue(name) {
    let sum = 0;
    for (const letter of name) sum = (sum * 31 + letter.charCodeAt(0)) % 9973;
    return `h${sum % 10}`;
  }
  function element(tag, className, textContent) {
    return Object.assign(document.createElement(tag), { className, textContent });
  }
  // The nodes have selected the lines. This only highlights the words, and folds case as they do.
  function marked(text) {
    const span = document.createElement("span");
    const pieces = log.pattern ? text.split(log.pattern) : [text];
    span.append(...pieces.map((piece, index) => (index % 2 ? element("mark", "", piece) : piece)));
    return span;
  }
  function row([at, task, node, kind, text, cut]) {
    const moment = new Date(at * 1000);
    const isToday = moment.toDateString() === new Date().toDateString();
    const time = element("time", "", (isToday ? "" : `${calendar.format(moment)} `) + clock.format(moment));
    time.dateTime = moment.toISOString();
    const who = element("b", hue(task), task);
    who.title = `on ${node}`;
    const words = marked(text);
    if (cut) words.append(element("em", "cut", ` … cut: Download has ${counted(cut, "more character")}`));
    const line = element("li", kind, "");
    line.append(time, who, words);
    return line;
  }
  function status() {
    if (log.trouble) return `${log.trouble}; trying again…`;
    if (isPaused()) return counted(log.waiting.length, "new line");
    const rows = log.shown + log.previews.length;
    if (rows) return counted(rows, "line");
    if (log.caughtUp) return log.words ? `No line contains “${log.words}”.` : "No lines.";
    if (log.ending) return "";
    return log.words ? `Searching for “${log.words}”…` : "Reading…";
  }
  function leftOut() {
    if (log.dropped) return `${counted(log.dropped, "older line")} left out: Download has them.`;
    return log.tail ? `Only each task’s last ${log.tail} lines were read: choose a period for older ones.` : "";
  }
  // Screen readers announce each write to a status, so only a change is written.
  function setText(node, text) {
    if (node.textContent !== text) node.textContent = text;
  }
  function draw() {
    frame = 0;
    if (!isPaused()) {
      const below = list.scrollHeight - list.scrollTop - list.clientHeight < 40;
      for (const earlier of log.previewRows) earlier.remove();
      const rows = log.waiting.splice(0, FRAME_LINES).map(row);
      list.append(...rows);
      log.shown += rows.length;
      // Rows that are older than a dropped line go too, so that the page has no gap.
      for (; log.shown > MAX_LINES || log.stale; log.shown--, log.dropped++) {
        list.firstElementChild.remove();
        log.stale = Math.max(0, log.stale - 1);
      }
      log.previewRows = log.previews.map(row);
      list.append(...log.previewRows);
      if (log.waiting.length) redraw();
      else if (log.ending && !list.querySelector(".said")) list.append(element("li", "said", log.ending));
      if (below) list.scrollTop = list.scrollHeight;
    }
    setText(told, status());
    setText(older, leftOut());
    older.hidden = !older.textContent;
  }
  function redraw() {
    frame ||= requestAnimationFrame(draw);
  }
  function receive({ lines, previews, notes, caughtUp, reachedTail }, before) {
    const fresh = lines.filter((line) => line[0] > (before.get(source(line)) ?? -1));
    for (const line of fresh) log.heard.set(source(line), line[0]);
    log.waiting = log.waiting.concat(fresh);
    if (log.waiting.length > MAX_LINES) {
      log.dropped += log.waiting.splice(0, log.waiting.length - MAX_LINES).length;
      log.stale = log.shown;
    }
    log.previews = previews;
    log.caughtUp = caughtUp;
    log.tail ||= reachedTail;
    // Warnings stand above the log, where new lines cannot scroll them away.
    if (missing.textContent !== notes.join("")) missing.replaceChildren(...notes.map((note) => element("p", "problem-text", note)));
  }
  // Keep the form's values in the address, for a reload and for a link.
  function remember({ service, task, ...values }) {
    const address = new URL(location);
    for (const [key, value] of Object.entries(values)) {
      if (value) address.searchParams.set(key, value);
      else address.searchParams.delete(key);
    }
    history.replaceState(history.state, "", address);
  }
  function begin() {
    for (const part of [list, missing]) part.replaceChildren();
    older.hidden = true;
    frame = cancelAnimationFrame(frame);
    const words = filter.q.value.trim();
    const pattern = words && new RegExp(`(${words.replace(/[\\^$.*+?()[\]{}|/]/g, "\\$&")})`, "iu");
    // `heard` has the time of the last line of each task's streams. `previews` are the lines without a newline so far.
    log = { words, pattern, waiting: [], previews: [], previewRows: [], shown: 0, stale: 0, dropped: 0, heard: new Map() };
    const until = filter.until.value && filter.until.validity.valid ? Date.parse(filter.until.value) / 1000 : "";
    const query = { ...whose(), q: words, since: filter.since.value, until };
    remember(query);
    download.search = new URLSearchParams(query);
    download.hidden = query.name === "";
    if (query.name === "") {
      stream?.close();
      stream = null;
      told.textContent = "Enter the name of a stack or service.";
      return;
    }
    log.query = query;
    redraw();
    if (document.hidden) stream?.close();
    else connect(query);
  }
  // When the connection is lost, the lines stay on the page and the next connection resumes after them.
  function connect(query) {
    stream?.close();
    const before = new Map(log.heard);
    const after = before.size ? { after: Math.floor(Math.max(...before.values())) - OVERLAP } : {};
    const again = (why) => {
      mine.close();
      log.trouble = why;
      redraw();
      setTimeout(() => { if (stream === mine) connect(query); }, 2000);
    };
    const mine = stream = listen(`/lines?${new URLSearchParams({ ...query, ...after })}`, {
      open() { log.trouble = ""; redraw(); },
      lines(news) { receive(news, before); redraw(); },
      end(text) { log.ending = text; mine.close(); redraw(); },
      lost(why) { again(`${LOST}: ${why}`); },
      close() { again(LOST); reloadIfLoggedOut(); },
    });
  }
  filter.addEventListener("input", () => { clearTimeout(timer); timer = setTimeout(begin, 250); });
  filter.addEventListener("submit", (event) => { event.preventDefault(); begin(); });
  hold.addEventListener("click", () => {
    const on = !isPaused();
    hold.setAttribute("aria-pressed", String(on));
    hold.textContent = on ? "Resume" : "Pause";
    if (stream) redraw();
  });
  // A hidden tab gives up its stream, because the server limits their number.
  document.addEventListener("visibilitychange", () => {
    if (document.hidden) {
      stream?.close();
      stream = null;
    } else if (log.query && !log.ending) connect(log.query);
  });
  if (filter.until.dataset.seconds) {
    const until = new Date(filter.until.dataset.seconds * 1000);
    // The field has local time, without a zone.
    filter.until.valueAsNumber = until.getTime() - until.getTimezoneOffset() * 60000;
  }
  begin();
}
