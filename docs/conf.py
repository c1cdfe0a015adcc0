"""The Sphinx configuration."""

import re

project = "rmctl"
extensions = ["myst_parser"]
html_theme = "furo"
html_title = "rmctl"
exclude_patterns = ["_build", "internals"]
myst_heading_anchors = 4

SECTION = re.compile(r"^## (.+)\n\n((?:- .+\n)+)", re.MULTILINE)
PAGE = re.compile(r"^- \[.+?\]\((.+?)\.md\)", re.MULTILINE)


def contents(_app, name, source):
    """Generate the `toctree` from the index's links. Sphinx needs one, but Git hosts would render it as code."""
    if name == "index":
        for caption, links in SECTION.findall(source[0]):
            pages = "\n".join(PAGE.findall(links))
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{pages}\n```\n"


def setup(app):
    app.connect("source-read", contents)
