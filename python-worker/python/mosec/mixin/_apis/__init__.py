"""Mixins that serve the APIs of OpenAI and Cohere (ADR 65).

- Chat: `chat` has the mixin, `chat_request` reads requests, and `chat_reply` writes responses with `stops`.
- Transcription: `transcription` has the mixin and reads requests, and `transcript` writes responses.
- Speech: `speech` has the mixin and reads requests, and `audio` writes responses.
- Reranking: `rerank`.
- Shared: `base` connects a mixin with the server, and `fields` checks requests.
"""
