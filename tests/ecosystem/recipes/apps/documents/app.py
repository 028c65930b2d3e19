"""Reads the text of images with OpenCV and Tesseract, as tasks in its memory."""

import os
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cv2
import numpy
import pytesseract
from fastapi import FastAPI, UploadFile

app = FastAPI()
pool = ThreadPoolExecutor(1)
tasks = {}


@app.post("/v1/convert")
def convert(file: UploadFile):
    image = cv2.imdecode(numpy.frombuffer(file.file.read(), "u1"), cv2.IMREAD_GRAYSCALE)
    task_id = str(uuid.uuid4())
    tasks[task_id] = pool.submit(pytesseract.image_to_string, image)
    return poll(task_id)


@app.get("/v1/status/{task_id}")
def poll(task_id: str):
    return {"task_id": task_id, "done": tasks[task_id].done()}


@app.get("/v1/result/{task_id}")
def result(task_id: str):
    library = next(word for word in Path("/proc/self/maps").read_text().split() if "/libGL.so" in word)
    return {"text": tasks[task_id].result().strip(), "library": library, "pid": os.getpid()}
