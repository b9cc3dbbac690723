"""Causal attention for one request."""

from typing import Any

import torch

Tensor = Any


def first_visible(length: int, queries: int, window: int | None) -> int:
    """The first position that the last `queries` of `length` tokens attend to. The engines free the blocks before it."""
    return max(0, length - queries - window + 1) if window else 0


def attend(query: Tensor, keys: Tensor, values: Tensor, scale: float, window: int | None) -> Tensor:
    """All tensors are indexed by token and head. The queries are those of the last keys. A window includes the token itself."""
    distance = torch.arange(len(keys) - len(query), len(keys))[:, None] - torch.arange(len(keys))
    visible = (distance >= 0) & (distance < (window or len(keys)))
    by_head = (tensor.transpose(0, 1)[None] for tensor in (query, keys, values))
    return torch.nn.functional.scaled_dot_product_attention(*by_head, visible, scale=scale, enable_gqa=True)[0].transpose(0, 1)
