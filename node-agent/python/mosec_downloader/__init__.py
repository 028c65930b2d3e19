"""Pins and downloads model files. It is part of the agent's executable, and uses only the standard library (ADR 49).

`main` reads the request. `hub` sends HTTP requests with `credentials`, over `connections` that may use `proxies`.
`listing` selects the files of a commit, `transfer` downloads and verifies one of them, and `snapshot` arranges them as
`huggingface_hub` expects. All of them raise `errors`.
"""
