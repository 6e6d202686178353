"""The rule for reruns: a failed test runs once more only with `pytest.mark.flaky(reason="...")`.

The mark is for a test that depends on the machine's timing. A test of durability or failover must
not have it, because a rare failure is how a race in the product shows.
"""

import re

import pytest

# Recognizes tests of durability and failover by their folder, or by a word of their file or name.
NEVER_RERUN = re.compile(
    r"(^|/)(cluster|faults|lifecycle)/"
    r"|acknowledg|crash|durab|elect(?<!select)|failover|fsync|kill|leader|power|recover|replica"
    r"|restart|rolling|surviv"
)


def validate_mark(item: pytest.Item) -> None:
    """Aborts the run if the test, its class or its module has a `flaky` mark against the rule."""
    for mark in item.iter_markers("flaky"):
        if match := NEVER_RERUN.search(item.nodeid):
            raise pytest.UsageError(
                f"invalid mark flaky on {item.nodeid}: '{match[0]}' indicates a test of durability "
                "or failover, which is never rerun; remove the mark and fix the cause"
            )
        reason = mark.kwargs.get("reason")
        has_reason = isinstance(reason, str) and reason.strip()
        if not has_reason or mark.args or len(mark.kwargs) > 1:
            raise pytest.UsageError(
                f"invalid mark flaky on {item.nodeid}: it takes a reason and nothing else; "
                'write flaky(reason="how the test depends on timing")'
            )
