"""Measure how long each test builds, boots and waits, by sampling its stack once a second."""

import sys
import threading
import traceback
from collections import Counter
from pathlib import Path
from time import monotonic  # tests replace time.monotonic

import pytest

CHECKOUT = str(Path(__file__).parents[2])

BUILDING = {"build", "ensure", "provide", "publish", "release"}
BOOTING = {"boot", "boot_new", "wait_for_boot", "wait_for_health_check"}
WAITING = ("wait", "_wait", "eventually")


def activity(frame):
    """Return what a thread is doing, by the names of our functions on its stack, or None."""
    codes = [outer.f_code for outer, _ in traceback.walk_stack(frame)]
    names = {code.co_name for code in codes if code.co_filename.startswith(CHECKOUT)}
    if names & BUILDING:
        return "building"
    if names & BOOTING:
        return "booting"
    if "sleep" in frame.f_code.co_names or any(name.startswith(WAITING) for name in names):
        return "waiting"
    return None


class Timing:
    """A plugin that adds the seconds to each test's entry in the JUnit report."""

    def __init__(self):
        self._seconds = Counter()
        self._ended = threading.Event()

    def pytest_collection_finish(self):
        threading.Thread(target=self._sample, args=[threading.get_ident()], daemon=True).start()

    def pytest_sessionfinish(self):
        self._ended.set()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, item, call):
        if call.when == "teardown":
            seconds, self._seconds = self._seconds, Counter()
            item.user_properties += [(name, round(seconds[name])) for name in list(seconds) if name]

    def _sample(self, thread):
        last = monotonic()
        while not self._ended.wait(1):
            now = monotonic()
            self._seconds[activity(sys._current_frames()[thread])] += now - last
            last = now
