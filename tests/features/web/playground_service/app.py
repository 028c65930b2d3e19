"""An engine with an OpenAPI document."""

from typing import Annotated

from fastapi import Body, FastAPI, Form, UploadFile

app = FastAPI()


@app.post("/voices/{voice}/say")
def say(voice: str, text: Annotated[str, Body(embed=True)], times: int = 1):
    return [voice, text * times]


@app.post("/upload")
async def upload(audio: UploadFile, language: Annotated[str, Form()]):
    return [await audio.read(), language]


@app.get("/tasks/{number}")
def task(number: int):
    return number
