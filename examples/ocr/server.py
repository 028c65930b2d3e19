"""Recognizes text in a PNG or JPEG. Returns the lines with their positions.

Three stages: Decode decodes the image, Find crops the lines of text, and Recognise turns and reads them in
batches. The package rapidocr-onnxruntime contains the models, so nothing is downloaded.
"""

import io
import math
from pathlib import Path
from typing import Any, NamedTuple

import cv2
import numpy as np
import rapidocr_onnxruntime
from PIL import Image, ImageOps
from rapidocr_onnxruntime.ch_ppocr_cls import TextClassifier
from rapidocr_onnxruntime.ch_ppocr_det import TextDetector
from rapidocr_onnxruntime.ch_ppocr_rec import TextRecognizer
from rapidocr_onnxruntime.utils import read_yaml, update_model_path

from mosec import Server, ValidationError, Worker

MAX_PIXELS = 50_000_000
# Maximum side length for text detection. Larger images are scaled down, which keeps the text of a page readable.
MAX_SIDE = 2000
# Minimum side length for text detection. The detector would scale up smaller images, and then split lines into words.
# To avoid this, they get a border, which also helps to find lines that fill the whole image.
MIN_SIDE = 736
# Defines how far the box of a line extends beyond its text. With the package's default of 1.6, more spaces are lost.
UNCLIP_RATIO = 1.9
# Lines with a lower confidence are usually not text.
MIN_CONFIDENCE = 0.5


class Line(NamedTuple):
    """A detected line of text: its corners, clockwise from the top left, and its straightened pixels (BGR)."""

    box: np.ndarray
    pixels: np.ndarray
    # Whether the line was vertical in the image. `pixels` are rotated by 90 degrees in this case.
    was_vertical: bool


def model_settings(part: str) -> dict[str, Any]:
    """Returns the package's settings for one model. Uses one thread, because several processes share the cores."""
    directory = Path(rapidocr_onnxruntime.__file__).parent
    settings = update_model_path(read_yaml(directory / "config.yaml"))[part]
    return settings | {"intra_op_num_threads": 1, "inter_op_num_threads": 1, "unclip_ratio": UNCLIP_RATIO}


class Decode(Worker):
    """Decodes an image to an RGB array."""

    def __init__(self) -> None:
        Image.MAX_IMAGE_PIXELS = None  # disables the limit of Pillow, because `forward` has its own

    def deserialize(self, data: bytes) -> bytes:
        return data

    def forward(self, data: bytes) -> np.ndarray:
        try:
            picture = Image.open(io.BytesIO(data), formats=("PNG", "JPEG"))
            width, height = picture.size
            if width * height > MAX_PIXELS:
                raise ValidationError(f"the image has {width}x{height} pixels, more than {MAX_PIXELS}")
            return np.asarray(ImageOps.exif_transpose(replace_transparency(picture)).convert("RGB"))
        except ValidationError:
            raise
        except Image.UnidentifiedImageError:
            raise ValidationError(f"the body is not a PNG or JPEG image ({len(data)} bytes)") from None
        except (OSError, SyntaxError, ValueError) as error:  # Pillow's errors for a damaged image
            raise ValidationError(f"the image is damaged: {error}") from None


def replace_transparency(picture: Image.Image) -> Image.Image:
    """Replaces transparency by a white background."""
    if not picture.has_transparency_data:
        return picture
    picture = picture.convert("RGBA")
    return Image.alpha_composite(Image.new("RGBA", picture.size, "white"), picture)


class Find(Worker):
    """Crops the lines of text from an image."""

    multi_examples = [np.full((64, 256, 3), 255, np.uint8)]

    def __init__(self) -> None:
        cv2.setNumThreads(1)
        self.detector = TextDetector(model_settings("Det"))

    def forward(self, data: np.ndarray) -> list[Line]:
        pixels = np.ascontiguousarray(data[:, :, ::-1])  # the models expect BGR
        scale = min(1.0, MAX_SIDE / max(pixels.shape[:2]))
        if scale < 1:
            pixels = cv2.resize(pixels, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)
        pixels, left, top = add_border(pixels)
        boxes, _ = self.detector(pixels)
        offset = np.array([left, top], np.float32)
        return [crop_line(pixels, box, (box - offset) / scale) for box in (boxes if boxes is not None else [])]


def add_border(pixels: np.ndarray) -> tuple[np.ndarray, int, int]:
    """Adds a border in the color of the edge to small images. Also returns its width on the left and the top."""
    height, width = pixels.shape[:2]
    top = max(0, math.ceil((MIN_SIDE - height) / 2))
    left = max(0, math.ceil((MIN_SIDE - width) / 2))
    if top == 0 and left == 0:
        return pixels, 0, 0
    edge = np.concatenate([pixels[0], pixels[-1], pixels[:, 0], pixels[:, -1]])
    color = np.median(edge, axis=0).tolist()
    return cv2.copyMakeBorder(pixels, top, top, left, left, cv2.BORDER_CONSTANT, value=color), left, top


def crop_line(pixels: np.ndarray, box: np.ndarray, original_box: np.ndarray) -> Line:
    """Crops and straightens the line inside `box`. `original_box`: the same box in the client's image."""
    width = max(1, round(max(np.linalg.norm(box[0] - box[1]), np.linalg.norm(box[3] - box[2]))))
    height = max(1, round(max(np.linalg.norm(box[0] - box[3]), np.linalg.norm(box[1] - box[2]))))
    target = np.array([[0, 0], [width, 0], [width, height], [0, height]], np.float32)
    matrix = cv2.getPerspectiveTransform(box.astype(np.float32), target)
    line = cv2.warpPerspective(pixels, matrix, (width, height), flags=cv2.INTER_CUBIC, borderMode=cv2.BORDER_REPLICATE)
    was_vertical = height >= 1.5 * width
    return Line(original_box, np.ascontiguousarray(np.rot90(line)) if was_vertical else line, was_vertical)


class Recognise(Worker):
    """Finds the upside-down lines of several requests together, and then reads the lines of each request."""

    multi_examples = [[[Line(np.zeros((4, 2), np.float32), np.full((48, 320, 3), 255, np.uint8), False)]]]

    def __init__(self) -> None:
        cv2.setNumThreads(1)
        self.classifier = TextClassifier(model_settings("Cls"))
        self.recognizer = TextRecognizer(model_settings("Rec"))

    def forward(self, data: list[list[Line]]) -> list[dict[str, Any]]:
        pixels = [line.pixels for lines in data for line in lines]
        if not pixels:
            return [{"lines": []} for _ in data]
        upright, angles, _ = self.classifier(pixels)
        upside_down = [label == "180" and score > self.classifier.cls_thresh for label, score in angles]
        responses, start = [], 0
        for lines in data:
            end = start + len(lines)
            # The recognizer pads lines to the widest one and has no mask, so other requests would change its results.
            texts, _ = self.recognizer(upright[start:end])
            responses.append(format_response(lines, upside_down[start:end], texts))
            start = end
        return responses


def format_response(lines: list[Line], upside_down: list[bool], texts: list[Any]) -> dict[str, Any]:
    """Returns the response to one request, with its lines in reading order."""
    kept = [index for index, (_, confidence, *_) in enumerate(texts) if confidence >= MIN_CONFIDENCE]
    order = reading_order([lines[index] for index in kept], [upside_down[index] for index in kept])
    return {
        "lines": [
            {
                "text": texts[index][0].strip(),
                "confidence": round(float(texts[index][1]), 4),
                "box": [[round(float(x), 1), round(float(y), 1)] for x, y in lines[index].box],
            }
            for index in (kept[position] for position in order)
        ]
    }


def reading_order(lines: list[Line], upside_down: list[bool]) -> list[int]:
    """Returns the indices of the lines in reading order: row by row, in the direction of most of the text."""
    if not lines:
        return []
    # Unit vectors: from left to right and from top to bottom, as seen by a reader.
    right = sum(text_vector(line, flipped) for line, flipped in zip(lines, upside_down, strict=True))
    right = right / (np.linalg.norm(right) or 1.0)
    down = np.array([-right[1], right[0]])
    centers = np.array([line.box.mean(axis=0) for line in lines])
    x, y = centers @ right, centers @ down
    heights = [line.pixels.shape[0] for line in lines]
    rows: list[list[int]] = []
    for index in np.argsort(y, kind="stable").tolist():
        if rows and y[index] - y[rows[-1][0]] < 0.5 * heights[rows[-1][0]]:
            rows[-1].append(index)
        else:
            rows.append([index])
    return [index for row in rows for index in sorted(row, key=x.__getitem__)]


def text_vector(line: Line, is_upside_down: bool) -> np.ndarray:
    """Returns the vector from the start to the end of the line's text."""
    top_left, top_right, _, bottom_left = line.box
    vector = bottom_left - top_left if line.was_vertical else top_right - top_left
    return -vector if is_upside_down else vector


if __name__ == "__main__":
    server = Server()
    server.append_worker(Decode, timeout=30, route="/ocr")
    server.append_worker(Find, timeout=30, route="/ocr")
    server.append_worker(Recognise, max_batch_size=8, max_wait_time=10, timeout=30, route="/ocr")
    server.run()
