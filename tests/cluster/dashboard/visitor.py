"""A user of the dashboard at its route, without a browser."""

import html
import re
from contextlib import closing
from urllib.parse import urlencode

from flota.lab import Lab
from tests.cluster.dashboard import team
from tests.cluster.waiting import wait_until
from tests.unit.dashboard.forms import Forms


def text_of(page: str) -> str:
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


class Visitor:
    """Accepts an invitation, and sends its requests to m1's reverse proxy."""

    def __init__(self, lab: Lab, root: str, name: str, *rights: str) -> None:
        self._address, self._root = lab.nodes["m1"].address, root
        self._headers = {"Content-Type": "application/x-www-form-urlencoded"}
        overview = self.request(team.invite(lab, name, *rights).removeprefix(f"https://{team.HOST}"), {})
        self.csrf = re.findall(r'name="csrf" value="([^"]+)"', overview)[0]

    def request(self, path: str, form: dict[str, str] | None = None) -> str:
        """Get a page or post a form. Return the page after any redirect."""
        with closing(team.connect(self._address, self._root, team.HOST)) as connection:
            connection.request("GET" if form is None else "POST", path, urlencode(form or {}) or None, self._headers)
            response = connection.getresponse()
            page = response.read().decode()
        if cookie := response.headers["Set-Cookie"]:
            self._headers["Cookie"] = cookie.partition(";")[0]
        return self.request(response.headers["Location"]) if response.status == 303 else page

    def sees(self, path: str, pattern: str) -> re.Match[str]:
        """Wait until the page's text matches."""
        try:
            return wait_until(lambda: re.search(pattern, text_of(self.request(path))), f"{path} shows {pattern}")
        except AssertionError as error:
            error.add_note(text_of(self.request(path)))
            raise

    def link(self, path: str, label: str) -> str:
        """Wait until the page has the link, and return its target."""
        return wait_until(lambda: re.findall(f'href="([^"]+)"[^>]*>{label}<', self.request(path)), f"a link {label}")[0]

    def press(self, path: str, button: str, **typed: str) -> str:
        """Wait until the page has the button, submit its form, and return the text of the result."""
        action, fields = wait_until(lambda: Forms(self.request(path)).by_button.get(button), f"a button {button}")
        return text_of(self.request(action, fields | typed))
