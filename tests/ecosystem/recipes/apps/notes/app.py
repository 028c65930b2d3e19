"""A Gradio app that remembers the words of each visitor, and returns an upload."""

import os

import gradio


def add(word, words):
    return words + word, words + word, str(os.getpid())


with gradio.Blocks() as page:
    state = gradio.State("")
    word, words, pid = (gradio.Textbox(label=label, elem_id=label) for label in ("word", "words", "pid"))
    gradio.Button("Add").click(add, [word, state], [state, words, pid])
    gradio.Button("Copy").click(lambda file: file, gradio.File(), gradio.File(), api_name="copy")

page.launch()
