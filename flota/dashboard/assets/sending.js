// Prevents double submits. A second click would discard the first response, which may carry a cookie or a one-time link.
"use strict";
// The block expires, because browsers do not notify a page when the user cancels a navigation.
const SENDING_MILLISECONDS = 30_000;
const sent = new Map();
const isRecent = (at) => performance.now() - at < SENDING_MILLISECONDS;
function isSending() { return [...sent.values()].some(isRecent); }
function allowSending() { sent.clear(); }
// Listen on the window, so that this runs after any listener that may cancel the submit.
addEventListener("submit", (event) => {
  if (event.defaultPrevented || event.target.method !== "post") return;
  const request = `${event.submitter?.getAttribute("formaction") ?? event.target.action} ${new URLSearchParams(new FormData(event.target))}`;
  if (isRecent(sent.get(request))) event.preventDefault();
  else sent.set(request, performance.now());
});
addEventListener("pageshow", allowSending);
