"""The contrast of the dashboard's colours, by the level AA of WCAG 2."""

import re
from importlib.resources import files

import pytest

GROUNDS = ("page", "card", "sunken")
TONES = ("accent", "good", "warn", "bad")

TEXTS = [
    *((text, ground) for text in ("text", "quiet", *TONES) for ground in GROUNDS),
    *((text, f"{tone}-soft") for tone in TONES for text in (tone, "text", "quiet")),
    *(("on-accent", ground) for ground in ("accent", "bad")),
]
SHAPES = [(shape, ground) for shape in ("edge", "bar") for ground in ("page", "card")]


def luminance(colour: str) -> float:
    digits = colour if len(colour) == 6 else "".join(2 * each for each in colour)
    shares = [each / 255 for each in bytes.fromhex(digits)]
    red, green, blue = (each / 12.92 if each <= 0.04045 else ((each + 0.055) / 1.055) ** 2.4 for each in shares)
    return float(0.2126 * red + 0.7152 * green + 0.0722 * blue)


@pytest.mark.parametrize("theme", [0, 1], ids=["light", "dark"])
def test_texts_and_shapes_have_enough_contrast(theme: int) -> None:
    style = (files("qstore.dashboard") / "static" / "style.css").read_text(encoding="utf-8")
    block = re.findall(r":root \{(.*?)\}", style, re.DOTALL)[theme]
    light = {name: luminance(colour) + 0.05 for name, colour in re.findall(r"--([\w-]+): #(\w+);", block)}
    contrast = {(a, b): max(light[a] / light[b], light[b] / light[a]) for a, b in TEXTS + SHAPES}
    assert {pair: ratio for pair, ratio in contrast.items() if ratio < (4.5 if pair in TEXTS else 3)} == {}
