"""Installs the requirements of a service into a virtual environment or a conda environment, with pip or uv.

The agent and `mosectl` contain these modules, and run them with the interpreter of the service (`code/installer.rs`).
They use only the standard library, because that interpreter may have the `mosec` of another release. Start at `main`.
"""
