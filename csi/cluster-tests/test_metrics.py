"""Which pods learn about a volume from the daemon's metrics."""

import base64

from cluster import apply, claim, eventually, get, kubectl, mount, of_claim, pod, sh, start, tenants, upgrade

# The cluster has no Prometheus Operator, so the test follows the PodMonitor itself.
POD_MONITORS = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "podmonitors.monitoring.coreos.com"},
    "spec": {
        "group": "monitoring.coreos.com",
        "scope": "Namespaced",
        "names": {"kind": "PodMonitor", "plural": "podmonitors"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }
        ],
    },
}


def scrape(token: str) -> str:
    """The metrics of node1's daemon, as the pod `other` gets them."""
    (daemon,) = get("-n", "fencefs", "pods", "-l", "app=fencefs", "--field-selector=spec.nodeName=node1")["items"]
    address = daemon["status"]["podIP"]
    page: str = sh("other", f"wget -qO- --header 'Authorization: Bearer {token}' http://{address}:9469/metrics")
    assert "\nfencefs_keys 1\n" in page
    return page


def token_of_monitor() -> str:
    (endpoint,) = get("-n", "fencefs", "podmonitor", "fencefs")["spec"]["podMetricsEndpoints"]
    credentials = endpoint["authorization"]["credentials"]
    secret = get("-n", "fencefs", "secret", credentials["name"])
    return base64.b64decode(secret["data"][credentials["key"]]).decode()


def test_only_the_monitor_learns_about_a_volume(chart: None) -> None:
    start(claim("cache", "100Mi"), pod("engine", "", [of_claim("cache")], [mount("cache")]), pod("other"))
    sh("engine", "echo value > /cache/key")
    (volume,) = tenants()
    assert volume not in scrape("")

    apply(POD_MONITORS)
    kubectl("wait", "--for=condition=Established", "crd/podmonitors.monitoring.coreos.com")
    upgrade("--set=monitoring.podMonitor=true")
    token = token_of_monitor()
    # kubelet gives the new Secret to the running pod within about a minute.
    eventually(lambda: f'fencefs_tenant_keys{{tenant="{volume}"}} 1' in scrape(token))
    assert volume not in scrape("")
    assert volume not in scrape(token[:-1])

    upgrade()
    assert token_of_monitor() == token
