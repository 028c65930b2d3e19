"""Has OpenAI's path for speech beside paths of its own. It returns the phonemes of eSpeak NG instead of audio."""

import ctypes
import os
import uuid

import espeakng_loader
from fastapi import FastAPI, Response

SYNCHRONOUS, UTF_8, IPA = 2, 1, 2
espeak = ctypes.CDLL(espeakng_loader.get_library_path())
# The library has a short buffer for this path.
os.chdir(espeakng_loader.get_data_path())
espeak.espeak_Initialize(SYNCHRONOUS, 0, b".", 0)
espeak.espeak_SetVoiceByName(b"en-us")
espeak.espeak_TextToPhonemes.restype = ctypes.c_char_p
app = FastAPI()
files = {}


@app.post("/v1/audio/speech")
async def speak(request: dict):
    name = f"{uuid.uuid4().hex}.txt"
    files[name] = espeak.espeak_TextToPhonemes(ctypes.byref(ctypes.c_char_p(request["input"].encode())), UTF_8, IPA)
    return Response(files[name], headers={"x-download-path": f"/download/{name}", "x-pid": str(os.getpid())})


@app.get("/v1/audio/voices")
def voices():
    return ["en-us"]


@app.get("/v1/download/{name}")
def download(name: str):
    return Response(files[name])
