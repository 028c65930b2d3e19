"""This build can use the job stores of all releases."""

from job_schema import RECORD, SOURCES, statements
from kit import ROOT
from release import DATA

CURRENT = "".join((ROOT / source).read_text() for source in SOURCES)


def test_released_statements_are_unchanged():
    for record in DATA.glob(f"*/{RECORD}"):
        assert statements(record.read_text()) == statements(CURRENT), (
            "existing stores never run these files again: add a version to crates/jobs/src/sql/schema.rs"
        )


def test_a_changed_column_is_noticed_but_a_comment_is_not():
    assert statements(CURRENT.replace("ticket BIGINT", "ticket TEXT")) != statements(CURRENT)
    assert statements(CURRENT.replace("ticket BIGINT", "ticket -- a; b\n BIGINT")) == statements(CURRENT)
