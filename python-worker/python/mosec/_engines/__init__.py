"""Engines, which are HTTP servers such as vLLM: their settings, and the process that supervises one."""
