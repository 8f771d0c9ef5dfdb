// A form is sent once. After a second click the browser would drop the first answer, with its cookie or its only copy of a link.
"use strict";
// Not for ever: browsers do not tell a page that the user has stopped its loading.
const SENDING_MILLISECONDS = 30_000;
const sent = new Map();
const isRecent = (at) => performance.now() - at < SENDING_MILLISECONDS;
function isSending() { return [...sent.values()].some(isRecent); }
// On the window: after the listeners that may hold a form back.
addEventListener("submit", (event) => {
  if (event.defaultPrevented || event.target.method !== "post") return;
  const request = `${event.submitter?.getAttribute("formaction") ?? event.target.action} ${new URLSearchParams(new FormData(event.target))}`;
  if (isRecent(sent.get(request))) event.preventDefault();
  else sent.set(request, performance.now());
});
addEventListener("pageshow", () => sent.clear());
