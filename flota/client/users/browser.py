"""Opens a URL in the user's graphical browser."""

import os
import sys
import threading
import webbrowser


def open_in_browser(url: str) -> None:
    """Open the URL without waiting. Does nothing without a display: a text browser would take over the terminal."""
    if sys.platform == "darwin" or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY")):
        # Some browsers block until they are closed, which must not keep the command from exiting.
        threading.Thread(target=webbrowser.open, args=(url,), name="browser", daemon=True).start()
