"""MkDocs hooks for `make site`. They keep the settings of the site out of the pages, which stay plain Markdown."""

import re
from typing import Any

# Search ranks a guide above the reference page on the same topic, and both above the internals.
SEARCH_BOOST = {"getting-started": 2, "guides": 3, "reference": 1}
INTERNALS_BOOST = 0.3


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Set the page's weight in the search index."""
    folder = page.file.src_uri.partition("/")[0]
    page.meta["search"] = (
        {"exclude": True} if page.is_homepage else {"boost": SEARCH_BOOST.get(folder, INTERNALS_BOOST)}
    )
    return markdown


def on_page_content(html: str, **_: Any) -> str:
    """Unescape pipes in table cells. GitHub does so inside code spans, and Python-Markdown does not."""
    return re.sub(r"<td>.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)
