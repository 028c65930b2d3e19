"""Screenshots of the playground with the real models of the examples."""

from collections.abc import Callable
from pathlib import Path

from kit import Sandbox, wait_until
from kit.browser import Page
from PIL import Image, ImageDraw, ImageFont
from playground_steps import PLAYGROUND, ask, attach, example, record, send

RECEIPT = ("Harbor Street Bakery", "2 rye loaves and 6 rolls", "Total: 14.80")


def draw_receipt(path: Path) -> Path:
    image = Image.new("RGB", (900, 330), "#fbf6ea")
    for index, line in enumerate(RECEIPT):
        font = ImageFont.load_default(44 if index else 60)
        ImageDraw.Draw(image).text((450, 80 + 88 * index), line, "#33291c", font, anchor="mm")
    image.save(path)
    return path


def take_job(page: Page, save: Callable[[str], None]) -> None:
    with Sandbox() as sandbox, example(sandbox.directory, "speech", has_model=True) as service:
        page.resize(1280, 720, scale=1.5)
        page.open(f"{service.url}{PLAYGROUND}#/v1/audio/transcriptions")
        attach(page, "file", record(service.url, sandbox.directory / "meeting.wav", 40))
        page.click("Send")
        wait_until(lambda: page.run("return document.querySelector('progress')?.value > 0.35"), "progress", 600)
        save("playground-job")


def take(page: Page, save: Callable[[str], None]) -> None:
    page.resize(1280, 800, scale=1.5)
    with Sandbox() as sandbox, example(sandbox.directory, "ocr") as service:
        page.open(service.url + PLAYGROUND)
        attach(page, "File", draw_receipt(sandbox.directory / "receipt.png"))
        send(page)  # the first run of a model is slower
        send(page)
        save("playground-ocr")
    take_job(page, save)
    with Sandbox() as sandbox, example(sandbox.directory, "chat_engine", has_model=True) as service:
        page.resize(1280, 720, scale=1.5)
        page.set_theme("dark")
        page.open(service.url + PLAYGROUND)
        page.fill("temperature", "0")
        page.fill("max_tokens", "200")
        ask(page, "What is the capital of France?")
        ask(page, "What should I see there? Answer in two sentences.")
        save("playground-chat")
