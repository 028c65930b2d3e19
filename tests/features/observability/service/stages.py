"""Workers whose responses give data to all panels."""

from mosec import ValidationError, Worker


class Split(Worker):
    def forward(self, request):
        if "text" not in request:
            raise ValidationError("expected a text")
        return request["text"].split()


class Count(Worker):
    def forward(self, batch):
        return [len(words) for words in batch]


class Chat(Worker):
    def __init__(self, split):
        self.split = split

    async def forward(self, request):
        for word in await self.split({"text": "hello"}):
            yield {"choices": [{"delta": {"content": word}}]}
        if "stream_options" in request:
            details = {"prompt_tokens_details": {"cached_tokens": 1}}
            yield {"choices": [], "usage": {"prompt_tokens": 2, "completion_tokens": 1, **details}}


class Echo(Worker):
    def forward(self, data: object) -> object:
        return data
