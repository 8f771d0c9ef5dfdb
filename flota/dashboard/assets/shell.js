// Connects the page's terminal to the task's shell over a WebSocket.
"use strict";
{
  const box = document.querySelector("#terminal");
  const ended = document.querySelector("#ended");
  const terminal = new Terminal({
    fontFamily: getComputedStyle(document.documentElement).getPropertyValue("--mono"),
    fontSize: 13, cursorBlink: true, scrollback: 5000,
    theme: { background: "#14161c", foreground: "#e4e6ec" },
  });
  const fit = new FitAddon.FitAddon();
  terminal.loadAddon(fit);
  terminal.open(box);
  fit.fit();
  // The shell needs Tab and Escape, so Shift-Tab is left to the browser, which moves the focus.
  terminal.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
  const socket = new WebSocket(`${location.origin.replace(/^http/, "ws")}/tasks/${box.dataset.task}/terminal`);
  socket.binaryType = "arraybuffer";
  const tellSize = () => { if (socket.readyState === WebSocket.OPEN) socket.send(JSON.stringify([terminal.rows, terminal.cols])); };
  socket.onopen = () => { tellSize(); terminal.focus(); };
  socket.onmessage = (event) => {
    if (typeof event.data === "string") ended.textContent = JSON.parse(event.data).end;
    else terminal.write(new Uint8Array(event.data));
  };
  socket.onclose = () => { terminal.options.disableStdin = true; ended.textContent ||= "The connection has ended. Load the page again for a new shell."; };
  terminal.onData((data) => { if (socket.readyState === WebSocket.OPEN) socket.send(new TextEncoder().encode(data)); });
  terminal.onResize(tellSize);
  new ResizeObserver(() => fit.fit()).observe(box);
}
