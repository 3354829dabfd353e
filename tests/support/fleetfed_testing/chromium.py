"""A real browser for tests: Debian's package `chromium`, without a window."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

import pytest

from fleetfed_testing.programs import find, require
from fleetfed_testing.waiting import PATIENCE

if TYPE_CHECKING:
    from playwright.async_api import Browser, Page, ViewportSize

PHONE: Final[ViewportSize] = {"width": 390, "height": 844}
DESKTOP: Final[ViewportSize] = {"width": 1240, "height": 980}


@contextlib.asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    """A browser; the test is skipped where there is none."""
    program = find("google-chrome") or require("chromium")
    api = pytest.importorskip("playwright.async_api")
    async with api.async_playwright() as playwright:
        api.expect.set_options(timeout=1000 * PATIENCE)
        # Its sandbox needs permissions that root in a container does not have; it opens nothing but our own page.
        browser = await playwright.chromium.launch(executable_path=program, args=["--no-sandbox"])
        try:
            yield browser
        finally:
            await browser.close()


def complaints(page: Page) -> list[str]:
    """What a page says on its console from now on, errors and rejected scripts among it."""
    found: list[str] = []
    page.on("console", lambda message: found.append(message.text))
    page.on("pageerror", lambda error: found.append(str(error)))
    return found


async def is_too_wide(page: Page) -> bool:
    """Return whether anything reaches beyond the window."""
    return bool(await page.evaluate("document.documentElement.scrollWidth > innerWidth"))
