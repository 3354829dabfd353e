from __future__ import annotations

import subprocess
import sys

from fleetfed.shared.system import memory


def test_only_read_only_file_mappings_without_anonymous_pages_are_selected() -> None:
    smaps = (
        "1000-2000 r-xp 00000000 08:01 7 /lib/a.so\nRss: 4 kB\nAnonymous: 0 kB\n"
        "2000-3000 r-xp 00000000 08:01 7 /lib/b.so\nRss: 4 kB\nAnonymous: 4 kB\n"
        "3000-4000 rw-p 00000000 08:01 7 /lib/c.so\nAnonymous: 0 kB\n"
        "4000-5000 r--s 00000000 08:01 7 /models/m.tflite\nAnonymous: 0 kB\n"
        "5000-6000 r-xp 00000000 00:00 0 [vdso]\nAnonymous: 0 kB\n"
    )
    kept = [line.split()[-1] for line in memory._unmodified_mappings(smaps)]
    assert kept == ["/lib/a.so", "/models/m.tflite"]


def test_trim_for_a_small_model_collects_garbage_once_in_50_calls() -> None:
    # The allocator's settings cannot be undone, so this needs its own process.
    script = """
import gc
from fleetfed.shared.system import memory
memory.configure_allocator()
gc.disable()
gc.callbacks.append(lambda phase, _: phase == "stop" and print(call))
for call in range(1, 121):
    memory.trim(1000)
gc.callbacks.clear()
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True).split() == ["50", "100"]
