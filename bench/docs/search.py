"""Measure how many questions of newcomers the documentation's search answers.

    mkdocs build --site-dir /tmp/site && python -m bench.docs.search /tmp/site

Each question is the title or a sentence of a public issue of Flower or NVFLARE, shortened and without the product's
name. Chromium types it into the search box. It counts as answered if one of the first three results shows a link to a
section that answers it. A page that is found by one of its tags is shown without a section, so the link to that page
counts too. The summary also gives the count without those. Links that are folded away under "more on this page" do not
count.
"""

from __future__ import annotations

import argparse
import functools
import shutil
import sys
import threading
import tomllib
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

from playwright.sync_api import Page, sync_playwright

QUESTIONS: Final = Path(__file__).with_name("questions.toml")
MIN_ANSWERED: Final = 16
"""The limit for the 20 questions of the group ``main``."""
RESULTS_READ: Final = 3


class _QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        """Log no requests."""


def search(page: Page, site_url: str, question: str) -> list[list[str]]:
    """Type a question, and return the visible links of each of the first results, relative to the site."""
    page.goto(site_url)
    summary = page.locator(".md-search-result__meta")
    page.locator(".md-search__input").click()
    summary.filter(has_text="Type to start").wait_for()
    # Inserting the text at once avoids reading the results for a part of it.
    page.keyboard.insert_text(question)
    page.keyboard.press("End")
    summary.filter(has_text="matching").wait_for()
    page.wait_for_timeout(300)
    return [
        [
            link.evaluate("a => (a.pathname.slice(1, -1) || 'index') + a.hash")
            for link in result.locator("> a.md-search-result__link").all()
        ]
        for result in page.locator(".md-search-result__item").all()[:RESULTS_READ]
    ]


def is_answer(links: list[str], answers: list[str]) -> bool:
    """Return whether a result links to one of the answers, or shows only the page of one."""
    pages = {answer.partition("#")[0] for answer in answers}
    return bool(set(links) & set(answers)) or (len(links) == 1 and links[0] in pages)


def main() -> int:
    """Print each question's rank and results, and return 1 if too few are answered."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("site", type=Path, help="the directory of the built site")
    handler = functools.partial(_QuietHandler, directory=str(parser.parse_args().site))
    answered: dict[str, int] = {}
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, sync_playwright() as playwright:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"]).new_page()
        for group, questions in tomllib.loads(QUESTIONS.read_text()).items():
            answered[group] = 0
            exact = 0
            for question in questions:
                results = search(page, f"http://127.0.0.1:{server.server_port}/", question["text"])
                ranks = [rank for rank, links in enumerate(results, 1) if is_answer(links, question["answers"])]
                answered[group] += bool(ranks)
                exact += any(set(links) & set(question["answers"]) for links in results)
                print(f"{ranks[0] if ranks else '-'}  {question['text']}")
                for links in results:
                    print("     ", *links)
            print(f"{group}: {answered[group]} of {len(questions)} answered, {exact} of them with the exact link\n")
        server.shutdown()
    return int(answered["main"] < MIN_ANSWERED)


if __name__ == "__main__":
    sys.exit(main())
