name: Set up
description: Installs Python, nextest and micromamba, and allows user namespaces. The runner already has Rust.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version: "3.11"
    - uses: taiki-e/install-action@v2
      with:
        tool: nextest
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    # Ubuntu restricts them, and the sandboxes of tests need them.
    - run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
