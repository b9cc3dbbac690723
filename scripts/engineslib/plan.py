"""What the command hands to the runner, which is another process, in the virtual environment."""

import dataclasses
import json


@dataclasses.dataclass(frozen=True)
class Plan:
    # The package that the runner imports: vllm or sglang.
    engine: str
    # By setup.
    checks: dict[str, list[str]]
    # The directory of a real model, to run the demo with it.
    demo_model: str | None
    binary: str
    # For stores, mounts and generated models. It is deleted afterwards.
    scratch: str
    logs: str

    def to_json(self) -> str:
        return json.dumps(dataclasses.asdict(self))
