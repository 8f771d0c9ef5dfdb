"""Opens a URL in the user's graphical browser."""

import os
import sys
import threading
import webbrowser


def open_in_browser(url: str) -> None:
    """Does not wait, and does nothing without a display: a text browser would take over the terminal."""
    if sys.platform == "darwin" or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY")):
        # Some browsers return only when they are closed, which must not keep the command from ending.
        threading.Thread(target=webbrowser.open, args=(url,), name="browser", daemon=True).start()
