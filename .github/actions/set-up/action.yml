name: Set up
description: Installs Rust, Python, nextest and micromamba, and allows user namespaces.
runs:
  using: composite
  steps:
    # The version of the Dockerfile. A newer one has new warnings, which `make check` denies.
    - run: rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt && rustup default 1.100
      shell: bash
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
      if: runner.os == 'Linux'
      shell: bash
