"""The parts of `Server`: its routes, their specification and OpenAPI document, and the server on this machine."""
