"""Checks that the documentation builds without warnings and has no broken links or unused images."""

import re
import subprocess
from html.parser import HTMLParser
from urllib.parse import unquote, urldefrag

import pytest

from pages import DOCS, pages, screenshots

# bench/ draws the charts, and scripts/pictures.sh takes the overview of the console.
IMAGES_FROM_SCRIPTS = {"benchmarks.svg", "latency.svg", "console.png"}
# The tutorials link to the console of the reader's own server.
LOCAL_CONSOLE = re.compile(r"http://(localhost|127\.0\.0\.\d+):8088/")


class Page(HTMLParser):
    """The anchors and the links of a page."""

    def __init__(self, text):
        super().__init__()
        self.ids, self.links = set(), []
        self.feed(text)

    def handle_starttag(self, tag, attributes):
        for name, value in attributes:
            if name in ("id", "name"):
                self.ids.add(value)
            elif name in ("href", "src") and value:
                self.links.append(value)


@pytest.fixture(scope="module")
def site(cache, tmp_path_factory):
    """Builds the site and returns its directory."""
    directory = tmp_path_factory.mktemp("site")
    done = subprocess.run(
        [cache / "book/bin/mdbook", "build", DOCS, "--dest-dir", directory],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
    )
    output = done.stdout + done.stderr
    assert done.returncode == 0 and "WARN" not in output and "ERROR" not in output, output
    return directory


def test_links_are_not_broken(site):
    built = {path: Page(path.read_text()) for path in site.rglob("*.html") if path.name != "404.html"}
    assert len(built) > len(pages())
    broken = []
    for path, page in built.items():
        for link in page.links:
            target, anchor = urldefrag(unquote(link))
            if target.startswith(("https://", "data:")) or LOCAL_CONSOLE.match(target):
                continue
            to = (path.parent / target).resolve() if target else path
            if not to.exists():
                broken.append(f"{path.relative_to(site)}: {link}")
            elif anchor and to in built and anchor not in built[to].ids:
                broken.append(f"{path.relative_to(site)}: {link} has no such heading")
    assert not broken, "\n".join(broken)


def test_summary_lists_every_page(site):
    written = {str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md")}
    written = {page for page in written if not page.startswith("adr/")} - {"SUMMARY.md"}
    assert written == set(pages()), "docs/SUMMARY.md must list all pages except the ADRs"


def test_index_lists_every_adr_once():
    listed = re.findall(r"\]\((\d{4}-[^)]+)\)", (DOCS / "adr/README.md").read_text())
    assert sorted(listed) == sorted(path.name for path in DOCS.glob("adr/[0-9]*.md"))


def test_every_image_has_a_page_and_a_source():
    files = {path.name for path in (DOCS / "images").iterdir()}
    diagrams = {name.removesuffix(".dot") + ".svg" for name in files if name.endswith(".dot")}
    taken = [screenshot.path.name for page in pages() for screenshot in screenshots(page)]
    texts = [path.read_text() for path in (*DOCS.rglob("*.md"), *DOCS.parent.glob("README*.md"))]
    shown = {name for text in texts for name in re.findall(r"\bimages/([\w-]+\.\w+)", text)}
    images = {name for name in files if not name.endswith(".dot")}
    assert images == shown, "a page must show each image"
    assert images == diagrams | set(taken) | IMAGES_FROM_SCRIPTS, "each image needs a source; run `make pictures`"
    assert len(taken) == len(set(taken)), "two screenshots have the same file"
