"""The figures that the plots return. This module imports matplotlib, so functions import it when they draw."""

import base64
import io
from typing import Any

import matplotlib.figure

from jfed._host._display import Bundle

_PIXELS, _WIDEST = 150, 900  # of a screen: for an inch of a figure, and for a whole one


class Figure(matplotlib.figure.Figure):
    """A figure that a notebook shows when it is the last line of a cell, whatever the back end.

    pyplot does not know it, so the inline back end does not show it a second time.
    """

    def _repr_mimebundle_(self, **_: Any) -> Bundle:
        self.savefig(image := io.BytesIO(), format="png")
        width = min(round(_PIXELS * self.get_figwidth()), _WIDEST)
        return {"image/png": base64.b64encode(image.getvalue()).decode()}, {"image/png": {"width": width}}
