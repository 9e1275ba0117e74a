"""The manual as a site: `sphinx-build -W -b html docs build/docs`.

The pages are plain Markdown, for a code host. While Sphinx reads them, this module adds the navigation and rewrites
links to files outside docs/.
"""

import os
import re
from pathlib import Path
from urllib.parse import unquote

import django_dhara

DOCS = Path(__file__).resolve().parent
#: Pages whose text is a file at the top of the repository.
INCLUDED = {
    name: DOCS.parent / f"{name.upper()}.md"
    for name in ("architecture", "contributing", "maintaining", "changelog", "security")
}
LINK = re.compile(r"(?<!!)\[([^]]+)\]\((?!\w+:)([^)#\s]+)(#[^)]*)?\)")

project = "django_dhara"
version = release = django_dhara.__version__
extensions = ["myst_parser"]
myst_heading_anchors = 4
html_theme = "furo"
html_title = f"{project} {version}"
html_copy_source = False
html_static_path = ["static"]
html_css_files = ["site.css"]


def setup(app):
    app.connect("source-read", read)


def read(app, page, source):
    """Sphinx's event: `source[0]` is the text of a page, and may be replaced."""
    path = INCLUDED.get(page, DOCS / f"{page}.md")
    app.env.note_dependency(str(path))
    text = path.read_text(encoding="utf-8") if page in INCLUDED else source[0]
    text = LINK.sub(lambda link: _link(DOCS / page, path, link), text)
    source[0] = text + navigation(text) if page == "index" else text


def _link(page, written_in, link):
    """A link as the site needs it: to a page, or else to a file that is downloaded. A folder is only named."""
    text, target, anchor = link.groups(default="")
    path = (written_in.parent / unquote(target)).resolve()
    if not path.exists():
        return link[0]  # Sphinx warns of it; or it is a call in an example
    if path.is_dir():
        return text
    path = next((DOCS / f"{name}.md" for name, included in INCLUDED.items() if path == included), path)
    target = Path(os.path.relpath(path, page.parent)).as_posix()
    return f"[{text}]({target}{anchor})" if path.is_relative_to(DOCS) else f"[{text}](path:{target})"


def navigation(text):
    """A part of the sidebar for each section of the front page, with the pages that it links to."""
    parts = []
    for title, section in re.findall(r"^## (.+)\n([^#]*)", text, flags=re.MULTILINE):
        pages = "\n".join(re.findall(r"\]\(([\w/-]+)\.md\)", section))
        parts.append(f"\n```{{toctree}}\n:hidden:\n:caption: {title}\n\n{pages}\n```\n")
    return "".join(parts)
