"""An mdBook preprocessor for links that leave docs/, which would be dead in the built book.

A Markdown file that the manual links to, such as ARCHITECTURE.md, becomes a chapter at the end of the book.
A link to any other file of the repository becomes plain text.
"""

import json
import posixpath
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Chapter = dict[str, Any]

DOCS = "docs/"
# mdBook makes the sidebar from this file, and no page.
SUMMARY = "docs/SUMMARY.md"
# The directory of the book that holds the added chapters.
ADDED = "repository/"
RELATIVE_LINK = re.compile(r"\[(?P<text>[^\]]*)\]\((?P<path>[\w./-]+)(?P<anchor>#[^)]*)?\)")


def chapters(items: list[Any]) -> Iterator[Chapter]:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def book_path(file: str) -> str:
    """Returns where the book has a file of the repository."""
    return file.removeprefix(DOCS) if file.startswith(DOCS) else ADDED + file


def rewrite_links(markdown: str, file: str, outside_pages: list[str]) -> str:
    """Points the links of `file` into the book, and appends the pages that the book lacks to `outside_pages`."""

    def rewrite(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(file), link["path"]))
        if not Path(target).exists():
            # This is an example in a code block, or a mistake that scripts/check-docs reports.
            return link[0]
        is_outside = not target.startswith(DOCS)
        if target == SUMMARY or (is_outside and not target.endswith(".md")):
            return link["text"]
        if is_outside and target not in outside_pages:
            outside_pages.append(target)
        path = posixpath.relpath(book_path(target), posixpath.dirname(book_path(file)) or ".")
        return f"[{link['text']}]({path}{link['anchor'] or ''})"

    return RELATIVE_LINK.sub(rewrite, markdown)


def main() -> None:
    # mdBook first asks whether a renderer is supported. All are.
    if sys.argv[1:2] == ["supports"]:
        return
    _context, book = json.load(sys.stdin)
    outside_pages: list[str] = []
    for chapter in chapters(book["items"]):
        if chapter["path"]:
            chapter["content"] = rewrite_links(chapter["content"], DOCS + chapter["path"], outside_pages)

    added: list[Chapter] = []
    # The list grows during this loop, because these pages link to further ones.
    for file in outside_pages:
        content = rewrite_links(Path(file).read_text(), file, outside_pages)
        added.append({"name": file, "content": content, "path": book_path(file), "sub_items": [], "parent_names": []})
    added.sort(key=lambda chapter: ("/" in chapter["name"], chapter["name"]))
    book["items"].append({"PartTitle": "Files of the repository"})
    book["items"].extend({"Chapter": chapter} for chapter in added)
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
