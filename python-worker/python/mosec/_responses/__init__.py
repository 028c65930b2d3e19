"""Encodes what clients get: responses with a status and headers, streams and errors."""
