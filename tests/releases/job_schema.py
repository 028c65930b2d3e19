"""Reads the statements that create the tables of the job store."""

import re
from pathlib import Path

# A directory for each version of the schema, which tests/features/jobs/store/record.py writes.
STORES = Path(__file__).with_name("job_stores")
RECORD = "job_schema.sql"
SOURCES = ["crates/jobs/src/sql/schema.sql", "crates/jobs/src/bulk/schema.sql"]


def statements(sql: str) -> set[str]:
    """Ignores comments and line breaks."""
    return {" ".join(statement.split()) for statement in re.sub(r"--.*", "", sql).split(";")} - {""}
