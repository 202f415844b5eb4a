"""How many cases a property test tries: a fixed sample, or new cases for `PROPERTY_MINUTES`."""

import os
import time

from hypothesis import HealthCheck, Phase, settings

MINUTES = float(os.environ.get("PROPERTY_MINUTES", 0))


def samples(tests, **sizes):
    """Yields Hypothesis settings for each round of a test. `tests` tests share the time budget."""
    sample = settings(
        derandomize=not MINUTES,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        # Shrinking would start thousands of nodes.
        phases=[Phase.generate],
        report_multiple_bugs=False,
        **sizes,
    )
    end = time.monotonic() + 60 * MINUTES / tests
    yield sample
    while time.monotonic() < end:
        yield sample
