"""Draws rows with their images, for a notebook. The rows and the images are untrusted."""

from __future__ import annotations

import base64
import io
from html import escape
from typing import Any

from ._addresses import redact, redact_words
from ._batches import to_batch
from ._boxes import ClassColors, draw_boxes, group_by_class
from ._errors import InvalidInputError
from ._maps import COLORS, draw_map
from ._originals import ImageFinder, open_images
from ._pixels import PIXELS_MAX, import_pillow
from ._previews import UNTILED_PIXELS_MAX, open_image

# The longer side of an image on the page in CSS pixels, and the image pixels per CSS pixel.
_TILE_SIDE = 220
_DENSITY = 2
# These text colors have a contrast of 4.2 on both white and the black of a dark theme.
_DIM = "color:#777"
_BAD = "color:#d64541"
_FRAME = f"height:{_TILE_SIDE}px;display:grid;place-items:center;overflow:hidden;background:#8882"
_LABELS_MAX = 5
_VALUE_CHARS_MAX = 40
# The columns that are drawn in some other way than as a value.
_DRAWN = {"file", "error", "label", "confidence", "top", "input_label"}
_DRAWN |= {"width", "height", "boxes", "areas"}


class Gallery:
    """The result of `show`. A notebook displays it, and its `html` is self-contained."""

    def __init__(self, html: str, summary: str) -> None:
        self.html = html
        self._summary = summary

    def __repr__(self) -> str:
        return f"<dlc.Gallery of {self._summary}>"

    def _repr_html_(self) -> str:
        return self.html


def show(table: Any, images: Any = None, *, column: str | None = None, limit: int = 24) -> Gallery:
    """Returns a gallery of the first `limit` rows, with their labels, boxes, masks or keypoints.

    It needs Pillow.

    Args:
        table: The rows of `infer` or of a `Predictor`, also as a data frame. They may be filtered
            and sorted if they have `file`, or a column of ids that `images` has too. A kept
            `input_label` is shown beside a label that differs.
        images: The local inputs from which the rows were computed. Not needed if the column `file`
            has absolute paths.
        column: The column of `images` that holds the images, if that is ambiguous.

    Raises:
        InvalidInputError: The table has no rows of dlc, or does not belong to the images.
    """
    rows = to_batch(table).table
    # Drop the columns of pickled objects. Once Ray is imported, reading them would unpickle
    # untrusted data.
    rows = rows.select(
        [at for at, field in enumerate(rows.schema) if "pickled" not in str(field.type)]
    )
    if "error" not in rows.column_names:
        raise InvalidInputError("`table` must have the rows of `infer` or of a `Predictor`")
    import_pillow()
    find = open_images(rows, images, column)
    colors = ClassColors()
    shown = rows.slice(0, limit).to_pylist()
    tiles = [_tile(row, position, find, colors) for position, row in enumerate(shown)]
    summary = f"{len(tiles)} of {rows.num_rows:,} {'row' if rows.num_rows == 1 else 'rows'}"
    grid = f"display:grid;grid-template-columns:repeat(auto-fill,{_TILE_SIDE}px);gap:14px"
    html = (
        f'<div style="font:12px/1.4 sans-serif"><p style="{_DIM}">{summary}</p>'
        f'<div style="{grid}">{"".join(tiles)}</div></div>'
    )
    return Gallery(html, summary)


def _tile(row: dict[str, Any], position: int, find: ImageFinder, colors: ClassColors) -> str:
    row = {column: value for column, value in row.items() if not _is_extra_column(value)}
    name = str(row.get("file", f"row {position}"))
    if row["error"]:
        error = redact_words(str(row["error"]).replace(name, redact(name)))
        picture = _line(error, f"{_BAD};padding:10px")
        lines = []
    else:
        picture = _picture(row, position, find, colors)
        lines = _describe_labels(row) + _describe_boxes(row, colors) + _describe_areas(row)
        lines += _describe_others(row)
    caption = "".join([*lines, _line(redact(name), _DIM)])
    return (
        f'<figure style="margin:0;overflow-wrap:anywhere"><div style="{_FRAME}">{picture}</div>'
        f'<figcaption style="text-align:left">{caption}</figcaption></figure>'
    )


def _is_extra_column(value: Any) -> bool:
    """Returns whether `value` is a struct other than an image, such as a second model's result.

    The gallery skips such structs, because they may be named like a column that it draws.
    """
    return isinstance(value, dict) and not {"bytes", "path"} >= value.keys()


def _line(text: str, style: str = "") -> str:
    # A notebook would typeset what is between two dollar signs.
    text = escape(text).replace("$", "<span>$</span>")
    return f'<div style="{style}">{text}</div>'


def _picture(row: dict[str, Any], position: int, find: ImageFinder, colors: ClassColors) -> str:
    try:
        image = draw_map(_thumbnail(row, position, find), row)
        draw_boxes(image, row, colors)
    except Exception as error:
        # Damaged files and rows make Pillow and Arrow raise exceptions of many types.
        return _line(f"no preview: {redact_words(str(error))}", f"{_DIM};padding:10px")
    file = io.BytesIO()
    image.save(file, "JPEG", quality=85, subsampling=0)
    source = "data:image/jpeg;base64," + base64.b64encode(file.getvalue()).decode()
    size = f'width="{image.width // _DENSITY}" height="{image.height // _DENSITY}"'
    return f'<img alt="" {size} style="margin:0" src="{source}">'


def _thumbnail(row: dict[str, Any], position: int, find: ImageFinder) -> Any:
    """Returns the upright original in RGB, at the size at which it is shown."""
    side = _TILE_SIDE * _DENSITY
    # Only a detector can cut an image into tiles, which allows larger images.
    pixels_max = PIXELS_MAX if "boxes" in row else UNTILED_PIXELS_MAX
    image = open_image(find(row, position), pixels_max=pixels_max, draft_side=side)
    image = import_pillow().ImageOps.exif_transpose(image)
    if image.mode.startswith("I"):
        # Scale 16-bit samples to their high byte, as dlc does for the model. Pillow would clip all
        # values above 255 to white.
        image = image.convert("I").point(lambda value: value / 256)
    scale = side / max(image.size)
    return image.convert("RGB").resize([max(1, round(length * scale)) for length in image.size])


def _describe_boxes(row: dict[str, Any], colors: ClassColors) -> list[str]:
    lines = []
    for label, boxes in group_by_class(row).items():
        amount = f"×{len(boxes)}" if len(boxes) > 1 else _percent(boxes[0])
        lines.append(_legend_line(f"{label} {amount}", colors[label]))
    return lines or ([_line("no boxes")] if "boxes" in row else [])


def _describe_areas(row: dict[str, Any]) -> list[str]:
    colored = zip(row.get("areas") or [], COLORS)
    return [
        _legend_line(f"{area['label']} {100 * area['fraction']:.0f} %", color)
        for area, color in colored
    ]


def _legend_line(text: str, color: str) -> str:
    return _line(text, f"border-left:10px solid {color};padding-left:4px;margin-top:2px")


def _describe_labels(row: dict[str, Any]) -> list[str]:
    if row.get("label") is None or "confidence" not in row:
        return []
    ranking = (row.get("top") or [row])[:_LABELS_MAX]
    lines = [
        _line(f"{entry['label']} {_percent(entry)}", "" if rank else "font-weight:600")
        for rank, entry in enumerate(ranking)
    ]
    truth = row.get("input_label")
    if isinstance(truth, str) and truth != row["label"]:
        lines.append(_line(f"true: {redact_words(truth)}", _BAD))
    elif truth is not None and not isinstance(truth, str):
        lines.append(_line(f"input_label: {redact_words(str(truth))}"))
    return lines


def _describe_others(row: dict[str, Any]) -> list[str]:
    lines = []
    for name, value in row.items():
        # pandas stores an unnamed index in a column such as `__index_level_0__`.
        is_index = name.startswith("__")
        if not (name in _DRAWN or is_index or isinstance(value, (bytes, dict))):
            text = f"{len(value):,} values" if isinstance(value, list) else redact_words(str(value))
            lines.append(_line(f"{name}: {text[:_VALUE_CHARS_MAX]}"))
    return lines


def _percent(prediction: dict[str, Any]) -> str:
    return f"{100 * prediction['confidence']:.0f} %"
