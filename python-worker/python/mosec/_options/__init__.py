"""Parses and checks what users set: the flags that MOSEC does not have, and the arguments of stages."""
