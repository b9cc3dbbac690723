"""Code of a user that changes the model inside an engine."""

from collections.abc import Callable
from typing import Any


class WorkerExtension:
    """For vLLM's `--worker-extension-cls`."""

    get_model: Callable[[], Any]

    def turn(self) -> None:
        """Changes the weights, although its name does not say so."""
        self.get_model().model.embed_tokens.weight.data.neg_()


def negation(_config: object) -> Callable[..., Any]:
    """For SGLang's `--forward-hooks`."""
    return lambda _module, _inputs, output: -output
