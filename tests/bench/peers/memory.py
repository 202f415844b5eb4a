"""Measures the peak memory of a group of processes."""

import contextlib
import threading

import psutil

# The growth of the resident set after which the proportional one is measured again.
MEMORY_STEP = 1.05


def total(processes, measure):
    size = 0
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            size += measure(process)
    return size


class MemorySampler(threading.Thread):
    """Finds the peak of the proportional set size (PSS) of the result of `list_processes`.

    PSS counts shared pages once, but reading it walks the page tables, which would slow down a
    system with many processes. It is therefore read only when the cheaper RSS has grown.
    """

    def __init__(self, list_processes, sample_seconds):
        super().__init__(daemon=True)
        self.list_processes = list_processes
        self.sample_seconds = sample_seconds
        self.stopped = threading.Event()
        self.peak = 0

    def run(self):
        threshold = 0
        while not self.stopped.wait(self.sample_seconds):
            processes = self.list_processes()
            resident = total(processes, lambda process: process.memory_info().rss)
            if resident > threshold:
                threshold = resident * MEMORY_STEP
                self.peak = max(
                    self.peak, total(processes, lambda process: process.memory_full_info().pss)
                )
