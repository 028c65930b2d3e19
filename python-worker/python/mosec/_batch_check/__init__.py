"""Checks that batches do not change answers, for `TestClient.check_batches` (ADR 99).

`check` is the entry. `send` gets the answers, and `answers` decodes them. `sharing` finds out whether batches were
formed, `differences` and `incidental` compare the answers, and `verdict` writes the report.

crates/client-tools/src/bench/batch_check has the same modules for `mosectl bench`. Both must pass its `cases.json`.
"""
