"""The terminal view of `fleetfed round watch`: current round, problems, recent rounds and sites.

It fits 80 columns and 24 lines: problems come first, and rounds fill the rest.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Sequence
from typing import Any, Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from fleetfed.cli import output
from fleetfed.cli.history import SPARE, round_rows
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.feed import Feed
from fleetfed.sdk.client.dashboard.headline import STAGES, headline
from fleetfed.sdk.client.dashboard.trouble import Trouble, find_trouble
from fleetfed.sdk.client.dashboard.view import Site, View
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.model.metric import Score
from fleetfed.shared.system.console import printable
from fleetfed.shared.wire.messages import MemberState

_PACE: Final = 0.25
"""Seconds between two pictures at least."""
_HEADS: Final = 3
"""Lines above the first round or site: an empty one, a summary, the table's head."""
_NAME: Final = 24
"""Characters of a site's name."""
_SIGNS: Final = 24
"""Signs for the devices of a site at most."""
_BARS: Final = "▁▂▃▄▅▆▇█"
_END: Final = "Ctrl-C stops watching; the rounds continue"


async def show(client: ControlClient, *, until: Awaitable[None]) -> None:
    """Draw the fleet of a connected client until ``until`` is done; the last frame stays."""
    feed = Feed(client)
    tasks = [asyncio.ensure_future(feed.run()), asyncio.ensure_future(until)]
    screen = Console(highlight=False)
    drawn: tuple[View, int, Any] | None = None
    try:
        with Live(console=screen, screen=True, auto_refresh=False) as live:
            while not any(task.done() for task in tasks):
                # A countdown changes every second, everything else with the view or the window.
                seen = (feed.view, unix_ms() // 1000, screen.size)
                if seen != drawn:
                    drawn = seen
                    live.update(Group(draw(feed.view, screen, now=unix_ms()), _line(_END, "dim")), refresh=True)
                await asyncio.wait(tasks, timeout=_PACE, return_when=asyncio.FIRST_COMPLETED)
        with contextlib.suppress(NoAnswerError, RejectedError):
            # What has just ended may not be in the view yet.
            await feed.look()
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        screen.print(draw(feed.view, screen, now=unix_ms()))
    for result in results:
        if isinstance(result, Exception):
            raise result


def draw(view: View, screen: Console, *, now: int) -> RenderableType:
    """Return a frame that fits the screen, and leaves its last line free.

    Args:
        view: the state of the fleet.
        screen: the screen, whose width and height limit the frame.
        now: unix milliseconds.
    """
    top = _happens(view, screen, now)
    left = screen.height - len(top) - 1
    trouble = _needs_somebody(find_trouble(view, now=now), screen, left // 2)
    left -= len(trouble)
    # Rounds leave room that they do not need, and at most half of it otherwise.
    sites = _sites(view, max(left // 2, left - len(view.rounds) - _HEADS))
    return Group(*top, *trouble, *_rounds(view, screen.width, left - len(sites)), *sites)


def _happens(view: View, screen: Console, now: int) -> list[Text]:
    said = headline(view, now=now)
    title = " · ".join(filter(None, (view.fleet, said.title, STAGES[said.stage] if said.stage >= 0 else "", said.run)))
    done = round(said.part * screen.width)
    bar = Text.assemble(("━" * done, "green"), ("─" * (screen.width - done), "dim"))
    return [_line(title, "bold"), _line(said.doing), bar, *_folded(said.waits, screen, "yellow")]


def _needs_somebody(found: Sequence[Trouble], screen: Console, room: int) -> list[Text]:
    """Return the problems that fit, and the number of those that do not."""
    lines: list[Text] = []
    for number, trouble in enumerate(found):
        text = _folded(
            " ".join(filter(None, (trouble.what, trouble.why))), screen, "red" if trouble.severe else "yellow"
        )
        if trouble.remedy is not None:
            text.append(_line(f"  {trouble.remedy.line}", "cyan"))
        if len(lines) + len(text) + (number < len(found) - 1) > room - 1:
            lines.append(_line(f"and {len(found) - number} more (enlarge the window to see them)", "dim"))
            break
        lines += text
    return [Text(), *lines] if lines and room > 1 else []


def _rounds(view: View, width: int, room: int) -> list[RenderableType]:
    """Return the score's history, and the last rounds that fit."""
    scores = [score for score in Score.series(row.scores for row in view.rounds) if score]
    if room <= _HEADS or not view.rounds:
        return []
    lines: list[RenderableType] = [Text()]
    if scores:
        last = scores[-1]
        said = f"{last.metric} {last}{' on held-out examples' if last.held_out else ''}  "
        course = _course([score.value for score in scores], width - len(said))
        lines.append(_line(said + course, "cyan"))
    table = output.grid(*round_rows(view.rounds[-(room - len(lines) - 1) :]), width=width, spare=SPARE)
    # Omit the hint about what a wider window would show.
    table.caption = None
    return [*lines, table]


def _course(values: Sequence[float], room: int) -> str:
    """Return the last values as a sparkline.

    >>> _course([0.1, 0.5, 0.9], 2)
    '▁█'
    """
    shown = values[-room:]
    low, high = min(shown), max(shown)
    return "".join(_BARS[int((len(_BARS) - 1) * (value - low) / ((high - low) or 1))] for value in shown)


def _sites(view: View, room: int) -> list[Text]:
    """Return the sites with their devices, the worst first."""
    if room <= _HEADS or not view.sites:
        return []
    ready = sum(site.ready or 0 for site in view.sites if site.state == MemberState.READY)
    where = f"{len(view.sites):,} site{'' if len(view.sites) == 1 else 's'}"
    total = f"{ready:,} of {view.devices_total:,} devices are ready, at {where}"
    ordered = sorted(view.sites, key=_health)
    shown = ordered if len(ordered) <= room - 2 else ordered[: room - 3]
    wide = min(_NAME, max(len(printable(site.name)) for site in shown)) if shown else 0
    lines = [_site(site, wide) for site in shown]
    if len(shown) < len(ordered):
        lines.append(_line(f"and {len(ordered) - len(shown):,} more sites: `fleetfed fleet list`", "dim"))
    return [Text(), _line(total), *lines]


def _health(site: Site) -> tuple[bool, float]:
    """Return the key that sorts the worst sites first."""
    return site.state == MemberState.READY, -(site.lost or 0) / (site.devices or 1)


def _site(site: Site, wide: int) -> Text:
    text = _line(f"{printable(site.name)[:wide]:<{wide}}  ")
    if site.state is not MemberState.READY:
        return text.append("its gateway is offline", "red")
    devices, ready = site.devices or 0, site.ready or 0
    others = (
        (site.sleeping or 0, "asleep", "□", "blue"),
        (site.lost or 0, "lost", "×", "red"),
        (site.quarantined, "quarantined", "/", "yellow"),
    )
    for count, _, sign, color in ((ready, "ready", "■", "green"), *others):
        # At a large site, one symbol represents several devices. A single lost device still gets one.
        text.append(sign * math.ceil(count * min(1.0, _SIGNS / max(1, devices))), color)
    counts = "".join(f", {count:,} {word}" for count, word, _, _ in others if count)
    return text.append(f"  {ready:,} of {devices:,} ready{counts}")


def _line(text: str, style: str = "") -> Text:
    return Text(printable(text), style, no_wrap=True, overflow="ellipsis")


def _folded(text: str, screen: Console, style: str) -> list[Text]:
    return list(Text(printable(text), style).wrap(screen, screen.width)) if text else []
