"""Names the remedies for habits from FastAPI, Flask, LitServe, BentoML and Ray Serve, without importing them.

Hints go into the log and into the notes of exceptions, because programs compare bodies and the texts of exceptions.
"""
