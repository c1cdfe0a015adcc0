"""Fetches pages of the web UI, and checks their markup."""

from __future__ import annotations

from html.parser import HTMLParser

from tests.support.http_serving import ApiServer

VOID = {"meta", "link", "br", "wbr", "hr", "img", "input", "rect"}
HTML = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


class Page(HTMLParser):
    """Collects a page's text and its markup errors."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.wrong: list[str] = []
        self.cells: list[list[str]] = []
        self.links: list[str] = []
        self.text = ""
        self.feed(text)
        self.close()
        self.wrong += [f"<{tag}> is never closed" for tag in self.open]

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        names = [name for name, _ in attrs]
        self.wrong += [f"<{tag}> has {name} twice" for name in set(names) if names.count(name) > 1]
        self.wrong += [f"<{tag} {name}>" for name in names if name == "style" or name.startswith("on")]
        self.links += [value or "" for name, value in attrs if name in ("href", "src")]
        if tag not in VOID:
            self.open.append(tag)
        if tag == "tr":
            self.cells.append([])
        if tag in ("td", "th") and self.cells:
            self.cells[-1].append("")

    def handle_endtag(self, tag: str) -> None:
        if tag in VOID:
            return
        if not self.open or self.open[-1] != tag:
            self.wrong.append(f"</{tag}> closes {self.open[-1:]}")
        else:
            self.open.pop()

    def handle_data(self, data: str) -> None:
        self.text += data
        if self.cells and self.open and {"td", "th"} & set(self.open):
            self.cells[-1][-1] = (self.cells[-1][-1] + data).strip()


def see(served: ApiServer, path: str, code: int = 200) -> Page:
    response = served.client.get(path, headers=HTML)
    assert (response.status_code, response.headers["content-type"]) == (code, "text/html; charset=utf-8"), response.text
    page = Page(response.text)
    assert page.wrong == []
    return page
