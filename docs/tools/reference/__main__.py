"""Rewrites the generated files that are outdated."""

from . import generate

for file, text in generate().items():
    if file.read_text() != text:
        file.write_text(text)
        print(f"updated {file}")
