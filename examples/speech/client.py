"""Saves a text as speech, or prints the text of an audio file."""

import argparse
import sys
from pathlib import Path

import openai


def connect(url: str) -> openai.OpenAI:
    return openai.OpenAI(base_url=f"{url}/v1", api_key="not needed", max_retries=0)


def save_speech(url: str, text: str, file: Path) -> None:
    # Without a stream, the header of the file contains its length.
    options = {"response_format": file.suffix[1:], "extra_body": {"stream": False}}
    connect(url).audio.speech.create(model="piper", voice="any", input=text, **options).write_to_file(file)
    print(f"saved {file}")


def print_transcript(url: str, file: Path) -> None:
    for event in connect(url).audio.transcriptions.create(model="whisper", file=file, stream=True):
        print(event.delta if event.type == "transcript.text.delta" else "\n", end="", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", default="http://127.0.0.1:8000")
    commands = parser.add_subparsers(dest="command", required=True)
    speak_command = commands.add_parser("speak", help="save a text as an audio file, such as speech.mp3")
    speak_command.add_argument("text")
    speak_command.add_argument("file", type=Path)
    commands.add_parser("transcribe", help="print the text of an audio file").add_argument("file", type=Path)
    options = parser.parse_args()
    try:
        if options.command == "speak":
            save_speech(options.url, options.text, options.file)
        else:
            print_transcript(options.url, options.file)
    except openai.APIError as error:
        sys.exit(error.message)
    return 0


if __name__ == "__main__":
    sys.exit(main())
