"""Pins and downloads model files. It is part of the agent's executable, and needs a package only for S3 (ADR 49, 64).

`main` reads the request, and creates its `source`:

- a `repository` of the `hub`, with its `credentials`;
- a `web_file`. Like the hub, it uses the client in `web`, over `connections` that may use `proxies`;
- `s3_objects`, which come from an `s3_client` and are checked by their `etags`.

`selection` applies the patterns, `transfer` downloads and verifies one file, and `snapshot` arranges the files as
`huggingface_hub` expects. All of them raise `errors`, some of which lead to `retries`.

`registry` is a second program, with which `mosectl` pins images (ADR 107). Its `registry_client` has the same
`connections`, and `registry_login` finds its credentials.
"""
