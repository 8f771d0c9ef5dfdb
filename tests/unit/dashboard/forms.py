"""Finds what the buttons of a page submit."""

from html.parser import HTMLParser


class Forms(HTMLParser):
    """`by_button` has the action and the fields of each POST form, by the text of its submit button."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.by_button: dict[str, tuple[str, dict[str, str]]] = {}
        self._form = None
        self._in_button = False
        self.feed(page)

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        if tag == "form" and attributes.get("method") == "post":
            self._form = attributes["action"], {}
        elif tag == "input" and self._form and "name" in attributes:
            self._form[1][attributes["name"]] = attributes.get("value", "")
        elif tag == "button":
            self._in_button = attributes.get("type") != "button" and "disabled" not in attributes

    def handle_data(self, data):
        if self._form and self._in_button:
            self.by_button[data.strip()] = self._form

    def handle_endtag(self, tag):
        if tag == "form":
            self._form = None
        elif tag == "button":
            self._in_button = False


def confirmation(page: str) -> tuple[str, dict[str, str]]:
    """Return the action and the fields with which a page that asks is answered."""
    forms = [form for form in Forms(page).by_button.values() if "confirmed" in form[1]]
    assert len(forms) == 1, page
    return forms[0]
