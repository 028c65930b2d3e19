"""This build can use the job stores of all releases."""

import re

from job_schema import RECORD, SOURCES, STORES, statements
from kit import ROOT
from release import DATA

CURRENT = "".join((ROOT / source).read_text() for source in SOURCES)


def test_released_statements_are_unchanged():
    for record in [STORES / "1" / RECORD, *DATA.glob(f"*/{RECORD}")]:
        assert statements(record.read_text()) == statements(CURRENT), (
            "existing stores never run these files again: add a version to crates/jobs/src/sql/schema.rs"
        )


def test_current_version_has_a_recorded_store():
    [version] = re.findall(r"const VERSION: i64 = (\d+)", (ROOT / "crates/jobs/src/sql/schema.rs").read_text())
    assert (STORES / version).is_dir(), "record it with tests/features/jobs/store/record.py"


def test_a_changed_column_is_noticed_but_a_comment_is_not():
    assert statements(CURRENT.replace("ticket BIGINT", "ticket TEXT")) != statements(CURRENT)
    assert statements(CURRENT.replace("ticket BIGINT", "ticket -- a; b\n BIGINT")) == statements(CURRENT)
