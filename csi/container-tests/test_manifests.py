"""The manifests fit the schemas of Kubernetes, and each other."""

import pytest
from kubernetes_validate import ValidationError, validate  # type: ignore[import-untyped]
from pods import MANIFESTS, manifest, objects, pod_spec

VERSION = "1.34"


@pytest.mark.parametrize("name", sorted(path.name for path in MANIFESTS.glob("*.yaml") if path.stem != "kustomization"))
def test_a_manifest_fits_the_schemas(name):
    for found in objects(name):
        validate(found, VERSION, strict=True)


def test_the_schemas_refuse_a_misspelt_field():
    pod = manifest("csi-example.yaml")["Pod"]
    pod["spec"]["volumes"][1]["csi"]["attributes"] = {}
    with pytest.raises(ValidationError):
        validate(pod, VERSION, strict=True)


def test_the_manifests_name_the_driver_and_its_socket(node, kubelet):
    driver, name = manifest("csi-driver.yaml"), kubelet.call("GetPluginInfo").name
    assert driver["CSIDriver"]["metadata"]["name"] == driver["StorageClass"]["provisioner"] == name
    assert pod_spec("csi-example.yaml")["volumes"][1]["csi"]["driver"] == name
    registrar = pod_spec("csi-driver.yaml")["containers"][1]
    assert f"--kubelet-registration-path=/{node.socket.relative_to(node.root)}" in registrar["args"]
