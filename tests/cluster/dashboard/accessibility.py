"""Opens each kind of page, and checks it with axe-core."""

from collections.abc import Iterator
from pathlib import Path

from playwright.sync_api import Page

from tests.needs import TOOLS, require

_FINDINGS = """async ([checksColours, checksOthers, knownStyles]) => {
  // Everything that the contrast of an element's text depends on.
  const styleOf = (element) => {
    const { color, fontSize, fontWeight, textShadow } = getComputedStyle(element);
    const style = [color, fontSize, fontWeight, textShadow, !!element.closest(":disabled, [aria-disabled=true]")];
    for (let layer = element; layer; layer = layer.parentElement) {
      const { backgroundColor, backgroundImage, opacity } = getComputedStyle(layer);
      const paint = `${backgroundColor} ${backgroundImage} ${opacity}`;
      if (paint != "rgba(0, 0, 0, 0) none 1") style.push(paint);
    }
    return style.join();
  };
  const hasText = (element) => element.matches("input, select, textarea")
    || [...element.childNodes].some((node) => node.nodeType == Node.TEXT_NODE && node.data.trim());
  const texts = [...document.body.querySelectorAll("*")].filter((one) => hasText(one) && one.checkVisibility());
  const unknown = checksColours ? texts.filter((element) => !knownStyles.includes(styleOf(element))) : [];

  // The rules with less impact would take much of the time. The public list of rules has no impacts.
  const serious = axe._audit.rules.filter((rule) => rule.enabled && !rule.tags.includes("experimental"))
    .filter((rule) => ["serious", "critical"].includes(rule.impact)).map((rule) => rule.id);
  const others = serious.filter((rule) => !["color-contrast", "link-in-text-block"].includes(rule));
  const rules = [...(checksColours ? ["link-in-text-block"] : []), ...(checksOthers ? others : [])];
  const options = { preload: false, selectors: false };
  const { violations } = await axe.run({ ...options, runOnly: rules, resultTypes: ["violations"] });
  let passedStyles = [];
  if (unknown.length) {
    const contrast = await axe.run(unknown, { ...options, runOnly: ["color-contrast"], elementRef: true });
    violations.push(...contrast.violations);
    passedStyles = contrast.passes.flatMap((rule) => rule.nodes).map((node) => styleOf(node.element));
  }
  const findings = violations.map((rule) => `${rule.id}: ${rule.nodes[0].html} ${rule.nodes[0].failureSummary}`);
  if (document.documentElement.scrollWidth > innerWidth) findings.push("wider than the window");
  return [findings, passedStyles];
}"""
# A width, a theme, and whether to check colours and the other rules. Only colours depend on the theme.
_VARIANTS = ((1440, "light", True, True), (1440, "dark", True, False), (375, "dark", False, True))
# A phone has other colours only in the frame that all pages share.
_PHONE_COLOURS = ((375, "dark", True, False), (375, "light", True, False))
# Contrast is the slowest rule, so it skips text whose colours, font and backgrounds have passed on an earlier page.
_passed_styles: set[str] = set()


def findings(page: Page, *, with_phone_colours: bool = True) -> list[str]:
    """Return the serious and critical findings at desktop and phone width, in both themes."""
    require("axe-core")
    page.wait_for_load_state()
    # Stop live updates, which would change the page during a check.
    page.evaluate("dispatchEvent(new Event('pagehide'))")
    page.evaluate(f"() => {{ {Path(TOOLS['axe-core']).read_text()}\n}}")
    results = []
    for width, theme, *rules in _VARIANTS + _PHONE_COLOURS * with_phone_colours:
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=theme)
        found, styles = page.evaluate(_FINDINGS, [*rules, list(_passed_styles)])
        _passed_styles.update(styles)
        results += [f"{page.url}, {width} px, {theme}: {finding}" for finding in found]
    return results


def every_page(page: Page) -> Iterator[str]:
    """Open the pages as an admin, and yield the name of each one's template. The wiki's volume has lost its node."""
    # A template, its address (empty to stay), the links and buttons to click, and what the page then has.
    for template, path, clicks, selector in (
        ("overview", "/", (), "#problems li"),
        ("found", "", ("Search",), "#found a"),
        ("services", "/services", (), "table"),
        ("service", "/services/wiki_db", (), "#problems li"),
        ("service", "/services/wiki_export", (), "#runs"),
        ("placement", "/services/wiki_db/placement", (), ".matrix .no"),
        ("revisions", "/services/shop_mail/revisions", (), ".revisions"),
        ("logs", "/services/wiki_export/logs", (), "#lines .err"),
        ("change", "/services/shop_site/change", ("Show the differences",), ".plan"),
        ("hook", "/services/shop_api", ("More", "Create a webhook"), "#command"),
        ("history", "/history", (), "table"),
        ("nodes", "/nodes", (), "table"),
        ("join", "", ("Add a worker",), "#command"),
        ("node", "/nodes/m1", (), "table"),
        ("question", "", ("Drain",), ".warning"),
        ("task", "/services/files", ("files.1",), "text=Open a shell"),
        ("shell", "", ("Open a shell",), ".xterm-rows"),
        ("stacks", "/stacks", (), ".card"),
        ("stack", "/stacks/wiki", (), "#git"),
        ("edit", "/new-stack?name=blog", ("Show the plan",), ".plan"),
        ("follow", "/follow", ("More settings",), "[name=every]"),
        ("resources", "/resources/configs", ("View",), "#content"),
        ("volumes", "/resources/volumes", (), "table"),
        ("promote", "", ("Promote a copy",), "text=Promote the copy"),
        ("backup_plans", "/resources/volumes/wiki_data/plans", (), "table"),
        ("backups", "/resources/backups", ("New target", "Login for SFTP or S3"), "table"),
        ("snapshots", "", ("wiki_data",), "text=manual"),
        ("restore", "", ("Restore",), "#place-title"),
        ("users", "/users", (), "table"),
        ("invited", "", ("Invite again",), "#link"),
        ("audit", "/audit?q=invited", (), "table"),
        ("notifications", "/notifications", ("New notifier",), "h1"),
        ("failed", "/services/unknown", (), "h1"),
        # A logout cuts the stream of a live page, which the browser may report before it has left. This page has none.
        ("closed", "/new-stack", ("Log out",), ".alone"),
    ):
        page.set_viewport_size({"width": 1440, "height": 900})
        if path:
            page.goto(path)
        for label in clicks:
            control = page.get_by_text(label, exact=True).or_(page.get_by_label(label, exact=True))
            control.locator("visible=true").first.click()
            page.wait_for_load_state()
        page.wait_for_selector(selector)
        yield template
