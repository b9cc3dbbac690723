"""A CSI client that calls as kubelet and external-provisioner do. Messages are dictionaries."""

import hashlib
from pathlib import Path
from typing import Any

import grpc  # type: ignore[import-untyped]
from google.protobuf import (  # type: ignore[import-untyped]
    descriptor_pb2,
    descriptor_pool,
    json_format,
    message_factory,
)
from host import MIB, TIMEOUT, TOOLS, wait_until

# Access modes. Kubernetes sends the last two for ReadWriteOncePod and ReadWriteOnce.
WRITER, READER, MANY_NODES, ONE_POD, MANY_PODS = 1, 2, 5, 6, 7


def load_methods() -> dict[str, Any]:
    files = descriptor_pb2.FileDescriptorSet.FromString((TOOLS / "csi.descriptors").read_bytes()).file
    # The file is of CSI 1.3; this field came later.
    outer = next(message for message in files[-1].message_type if message.name == "VolumeCapability")
    mount = next(message for message in outer.nested_type if message.name == "MountVolume")
    mount.field.add(name="volume_mount_group", number=3, type="TYPE_STRING", label="LABEL_OPTIONAL")
    pool = descriptor_pool.DescriptorPool()
    for file in files:
        pool.Add(file)
    services = pool.FindFileByName(files[-1].name).services_by_name.values()
    return {method.name: method for service in services for method in service.methods}


METHODS = load_methods()


def capability(mode: int = MANY_PODS, **mount: object) -> dict[str, object]:
    return {"access_mode": {"mode": mode}, "mount": mount}


def inline_handle(pod: str) -> str:
    return "csi-" + hashlib.sha256(pod.encode()).hexdigest()


class Kubelet:
    """Sends each call `repeats` times and requires equal replies."""

    def __init__(self, socket: Path, repeats: int = 2) -> None:
        self.socket, self.repeats = socket, repeats
        self.pending: Any = None

    def send(self, name: str, /, **fields: object) -> Any:
        """One call on a connection of its own."""
        method = METHODS[name]
        request = json_format.ParseDict(fields, message_factory.GetMessageClass(method.input_type)())
        options = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(f"unix://{self.socket}", options) as channel:
            stub = channel.unary_unary(f"/{method.containing_service.full_name}/{name}")
            self.pending = pending = stub.future(request.SerializeToString(), timeout=TIMEOUT)
            return message_factory.GetMessageClass(method.output_type).FromString(pending.result())

    def call(self, method: str, /, **fields: object) -> Any:
        first, *others = (self.send(method, **fields) for _ in range(self.repeats))
        assert all(other == first for other in others), f"{method} is not idempotent"
        return first

    def create(self, name: str, size: int = 4 * MIB, **fields: object) -> str:
        usual = {"capacity_range": {"required_bytes": size}, "volume_capabilities": [capability()]}
        return str(self.call("CreateVolume", name=name, **(usual | fields)).volume.volume_id)

    def delete(self, volume: str) -> None:
        self.call("DeleteVolume", volume_id=volume)

    def publish(self, volume: str, target: Path, **fields: object) -> Path:
        usual = {"volume_capability": capability(), "volume_context": {"csi.storage.k8s.io/ephemeral": "false"}}
        self.call("NodePublishVolume", volume_id=volume, target_path=str(target), **(usual | fields))
        return target

    def publish_inline(self, volume: str, target: Path, group: str = "", **attributes: str) -> Path:
        context = {"csi.storage.k8s.io/ephemeral": "true", "csi.storage.k8s.io/pod.name": "pod", **attributes}
        return self.publish(
            volume, target, volume_context=context, volume_capability=capability(volume_mount_group=group)
        )

    def unpublish(self, volume: str, target: Path) -> None:
        self.call("NodeUnpublishVolume", volume_id=volume, target_path=str(target))

    def stats(self, volume: str, target: Path) -> Any:
        return self.send("NodeGetVolumeStats", volume_id=volume, volume_path=str(target))


def code(call: Any, *arguments: object, **fields: object) -> str:
    """The name of the status with which a call ends."""
    try:
        call(*arguments, **fields)
    except grpc.FutureCancelledError:
        return "CANCELLED"
    except grpc.RpcError as error:
        assert error.details(), "an error needs a message"
        return str(error.code().name)
    return "OK"


def retry(call: Any, *arguments: object) -> None:
    """Repeats a call until it succeeds. Only errors that Kubernetes takes for transient may come first."""

    def succeeds() -> bool:
        status = code(call, *arguments)
        assert status in ("OK", "ABORTED", "UNAVAILABLE"), status
        return status == "OK"

    wait_until(succeeds)
