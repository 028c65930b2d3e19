"""Functions that run the console scripts."""

from _mosec_commands import control_plane, gateway, mosectl, node_agent

__all__ = ["control_plane", "gateway", "mosectl", "node_agent"]
