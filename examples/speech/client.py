"""Saves a text as speech, or prints the text of an audio file."""

import argparse
import functools
import sys
import time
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


def run_job(url: str, file: Path) -> None:
    client = connect(url)
    submit = client.audio.transcriptions.with_raw_response.create
    location = url + submit(model="whisper", file=file, extra_headers={"prefer": "respond-async"}).headers["location"]
    print(f"the result will be at {location}/result", file=sys.stderr)
    # A job outlives a restart of the server, so its client should try again, too.
    get = functools.partial(client.with_options(max_retries=20).get, cast_to=object)
    while (job := get(location))["status"] in ("queued", "running"):
        print(f"{job['status']} {job['progress'] or 0:.0%}", end="\r", file=sys.stderr)
        time.sleep(0.5)
    print(f"{job['status']:12}", file=sys.stderr)
    print(client.get(f"{location}/result", cast_to=object)["text"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", default="http://127.0.0.1:8000")
    commands = parser.add_subparsers(dest="command", required=True)
    speak_command = commands.add_parser("speak", help="save a text as an audio file, such as speech.mp3")
    speak_command.add_argument("text")
    speak_command.add_argument("file", type=Path)
    transcribe_command = commands.add_parser("transcribe", help="print the text of an audio file")
    transcribe_command.add_argument("file", type=Path)
    transcribe_command.add_argument("--job", action="store_true", help="run it as a job, for a long recording")
    options = parser.parse_args()
    try:
        if options.command == "speak":
            save_speech(options.url, options.text, options.file)
        elif options.job:
            run_job(options.url, options.file)
        else:
            print_transcript(options.url, options.file)
    except openai.APIError as error:
        sys.exit(error.message)
    return 0


if __name__ == "__main__":
    sys.exit(main())
