"""A predictor that checks a video with OpenCV, and turns it upside down with FFmpeg."""

import subprocess
from pathlib import Path

import cv2


class Predictor:
    def setup(self):
        self.filter = "vflip"

    def predict(self, video: Path) -> Path:
        assert cv2.VideoCapture(str(video)).grab(), "the video has no frame"
        result = video.with_suffix(".yuv")
        subprocess.run(["ffmpeg", "-v", "error", "-i", video, "-vf", self.filter, result], check=True)
        return result
