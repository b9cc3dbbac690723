"""The Helm chart, as `helm template` renders it."""

import json
import os
import re
import shutil

import pytest
import yaml
from host import TOP, run
from kubernetes_validate import validate
from pods import objects

pytestmark = pytest.mark.skipif(not shutil.which("helm"), reason="needs helm, which scripts/test-containers installs with micromamba")

CHART = TOP / "packaging/helm/fencefs"
NOTHING = {"cpu": "0", "memory": "0"}
INODES = "--options=min-free-inodes"
MONITORING = "monitoring.podMonitor=true,monitoring.alerts=true,monitoring.dashboard=true,monitoring.labels.release=mine"


def render_all(values, chart=CHART):
    command = ["helm", "template", "fencefs", chart, "--namespace=fencefs", f"--set={values}"]
    return by_name(yaml.safe_load_all(run(*command, env=os.environ | {"KUBECONFIG": os.devnull})))


def render(values, chart=CHART):
    """Leaves out the DaemonSets that select no node."""
    return {name: found for name, found in render_all(values, chart).items() if "csi.fencefs/no-node" not in json.dumps(found)}


def containers_of(rendered):
    pods = [found["spec"]["template"]["spec"] for (kind, _), found in rendered.items() if kind in ("DaemonSet", "Deployment")]
    return {container["name"]: container for pod in pods for container in pod.get("initContainers", []) + pod["containers"]}


def by_name(found):
    return {(one["kind"], one["metadata"]["name"]): one for one in found if one}


def pod_of(rendered, name):
    return rendered["DaemonSet", name]["spec"]["template"]["spec"]


def test_the_manual_lists_every_host_path():
    security = (TOP / "docs/kubernetes.md").read_text().partition("## Security")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `(fencefs[a-z-]*)` \| (`.*?) \|", security, re.MULTILINE)
    listed = {(pod, path) for pod, paths in rows for path in re.findall("`(.*?)`", paths)}
    mounted = set()
    for values in ("drive.type=kubelet", "drive.type=mounted,drive.path=/drive", "drive.type=manual,drive.path=/drive", "erase=true"):
        for (_, name), found in render_all(f"{values},kubeletDir=/kubelet").items():
            volumes = found.get("spec", {}).get("template", {}).get("spec", {}).get("volumes", [])
            paths = [volume["hostPath"]["path"] for volume in volumes if "hostPath" in volume]
            mounted |= {(name, re.sub("^/(kubelet|drive)", lambda top: top[1].upper(), path)) for path in paths}
    assert listed == mounted


def test_the_manifests_are_what_the_chart_renders():
    manifests = by_name(found for name in objects("kustomization.yaml")[0]["resources"] for found in objects(name))
    # Helm keeps its release in the namespace, so that must exist first.
    del manifests["Namespace", "fencefs"]
    of_helm = {"helm.sh/chart", "app.kubernetes.io/instance", "app.kubernetes.io/managed-by", "app.kubernetes.io/version"}
    rendered = render("drive.type=manual")
    for found in rendered.values():
        for label in of_helm:
            del found["metadata"]["labels"][label]
        if pod := found.get("spec", {}).get("template"):
            del pod["metadata"]["labels"]["app.kubernetes.io/instance"]
    assert rendered == manifests


@pytest.mark.parametrize(
    ("values", "path", "sizes", "prepared"),
    [
        ("kubeletDir=/data/kubelet/", "/data/kubelet/fencefs", ["--size=80%", "--min-free=20%", f"{INODES}=10%"], None),
        ("drive.type=mounted,drive.path=/mnt/nvme,drive.size=1Ti", "/mnt/nvme", ["--size=1Ti"], []),
        ("drive.type=blank,drive.devices={/dev/a,/dev/b}", "/var/lib/fencefs", [], ["--device=/dev/a", "--device=/dev/b"]),
    ],
)
def test_each_kind_of_drive_gets_its_path_sizes_and_preparation(values, path, sizes, prepared):
    rendered = render(f"{values},etcd.secret=fleet,image.registry=mine:5000/team/,image.pullSecrets={{pull}}")
    erasing = render(f"{values},erase=true")
    for found in (*rendered.values(), *erasing.values()):
        validate(found, "1.34", strict=True)
    daemon, driver = pod_of(rendered, "fencefs"), pod_of(rendered, "fencefs-csi")
    parent = path if prepared is None else "/var/lib/kubelet/fencefs"
    for pod in (daemon, driver):
        assert [volume["hostPath"]["path"] for volume in pod["volumes"] if volume["name"] == "fencefs"] == [parent]
        assert pod["containers"][0]["image"].startswith("mine:5000/team/fencefs") and pod["imagePullSecrets"] == [{"name": "pull"}]
    assert [word for word in daemon["containers"][0]["args"] if word.startswith(("--size", "--min-free", INODES))] == sizes
    drive = [path] if prepared is None else [*prepared, f"--mount-parent={parent}", path]
    preparing = [container["args"] for container in daemon["initContainers"][1:] + driver["containers"][3:]]
    assert len(daemon["containers"]) == 1, "only the daemon may decide whether its pod is ready"
    assert preparing == ([] if prepared is None else [["prepare-node", option, *drive] for option in ("--may-fail", "--stay")])
    assert ("--serve-without-drive" in daemon["containers"][0]["args"]) == (prepared is not None)
    assert [name for _, name in erasing] == ["fencefs", "fencefs-reservation", "critical-pods", "fencefs-erase", "fencefs-erase-check"]
    assert pod_of(erasing, "fencefs-erase")["initContainers"][0]["args"] == ["erase-node", *drive]
    assert ("/var/lib/kubelet" in json.dumps(driver)) == ("kubeletDir" not in values)


def test_monitoring_has_the_shipped_alerts_and_dashboard():
    rendered = render(MONITORING)
    monitor, rule = rendered["PodMonitor", "fencefs"], rendered["PrometheusRule", "fencefs"]
    board = rendered["ConfigMap", "fencefs-dashboard"]
    # After a change of either file, copy it into the chart's directory files.
    assert rule["spec"] == yaml.safe_load((TOP / "packaging/prometheus/alerts.yaml").read_text())
    assert board["data"]["fencefs.json"] == (TOP / "packaging/grafana/fencefs.json").read_text()
    labels = [found["metadata"]["labels"] for found in (monitor, rule, board)]
    assert [(found["release"], found.get("grafana_dashboard")) for found in labels] == [("mine", None), ("mine", None), ("mine", "1")]
    daemon = rendered["DaemonSet", "fencefs"]["spec"]["template"]
    assert monitor["spec"]["selector"]["matchLabels"] == {monitor["spec"]["jobLabel"]: "fencefs"}
    assert monitor["spec"]["selector"]["matchLabels"].items() <= daemon["metadata"]["labels"].items()
    assert monitor["spec"]["podMetricsEndpoints"][0]["port"] == daemon["spec"]["containers"][0]["ports"][0]["name"]


def test_only_the_monitor_has_the_token_for_the_metrics_of_volumes():
    rendered = render(MONITORING)
    credentials = rendered["PodMonitor", "fencefs"]["spec"]["podMetricsEndpoints"][0]["authorization"]["credentials"]
    assert len(rendered["Secret", credentials["name"]]["data"][credentials["key"]]) > 40
    for pod in (pod_of(rendered, "fencefs"), pod_of(render("erase=false"), "fencefs")):
        (volume,) = [it for it in pod["volumes"] if it.get("secret", {}).get("secretName") == credentials["name"]]
        (mount,) = [it for it in pod["containers"][0]["volumeMounts"] if it["name"] == volume["name"]]
        assert f"--options=x-fencefs.metrics-token-file={mount['mountPath']}/{credentials['key']}" in pod["containers"][0]["args"]


def test_a_value_that_is_left_blank_is_an_empty_one():
    fields = "image.tag image.pullSecrets drive.path drive.devices drive.size drive.minFree daemon.extraArgs driver.extraArgs etcd.url"
    blank = ",".join(f"{field}=null" for field in [*fields.split(), "etcd.secret", "monitoring.labels", "monitoring.alerts"])
    shown = "monitoring.podMonitor=true,monitoring.dashboard=true"
    one, other = render(f"{shown},{blank}"), render(shown)
    assert one.pop(("Secret", "fencefs-metrics"))["data"] != other.pop(("Secret", "fencefs-metrics"))["data"]
    assert one == other
    assert ("DaemonSet", "fencefs-reservation") not in render("daemon.resources=null")


def test_missing_values_get_todays_defaults(tmp_path):
    fields = {
        "image": "registry tag pullSecrets",
        "sidecars": "registry registrarTag provisionerTag",
        "drive": "type path devices size minFree",
        "daemon": "resources extraArgs",
        "driver": "extraArgs",
    }
    today = yaml.safe_load((CHART / "values.yaml").read_text())
    old = {name: today[name] for name in ("nodeSelector", "tolerations", "kubeletDir", "etcd", "monitoring", "erase", "defaultsVersion")}
    old |= {name: {field: today[name][field] for field in words.split()} for name, words in fields.items()}
    copy = shutil.copytree(CHART, tmp_path / "copy", symlinks=True)
    (copy / "values.yaml").write_text(yaml.safe_dump(old))
    renderings = [render(MONITORING, copy), render(MONITORING)]
    tokens = [rendering["Secret", "fencefs-metrics"].pop("data") for rendering in renderings]
    assert renderings[0] == renderings[1] and tokens[0] != tokens[1]


def test_the_defaults_of_a_chart_before_0_7_0_are_refused_unless_they_are_chosen():
    old = "rollout.drivers=100,reservation.priorityClassName=fencefs"
    with pytest.raises(ChildProcessError, match="--reset-then-reuse-values"):
        render(f"{old},defaultsVersion=null")
    assert render(old)["DaemonSet", "fencefs-csi"]["spec"]["updateStrategy"]["rollingUpdate"] == {"maxUnavailable": 100}


def test_each_rollout_stops_early():
    workloads = {name: found["spec"] for (kind, name), found in render("erase=false").items() if kind in ("DaemonSet", "Deployment")}
    assert [name for name, spec in workloads.items() if "minReadySeconds" not in spec] == ["fencefs"]
    assert all(spec["selector"] == {"matchLabels": {"app": name}} for name, spec in workloads.items())
    assert {name: (spec.get("strategy") or spec["updateStrategy"])["rollingUpdate"] for name, spec in workloads.items()} == {
        "fencefs": {"maxSurge": "10%", "maxUnavailable": 0},
        "fencefs-csi": {"maxUnavailable": "10%"},
        "fencefs-reservation": {"maxUnavailable": "10%"},
        "fencefs-binder": {"maxSurge": 1, "maxUnavailable": 0},
    }


@pytest.mark.parametrize(
    ("erase", "names"), [("false", ["fencefs-erase", "fencefs-erase-check"]), ("true", ["fencefs", "fencefs-csi", "fencefs-reservation"])]
)
def test_manifests_stop_the_daemon_sets_that_erase_leaves_out(erase, names):
    rendered = render_all(f"erase={erase}")
    for name in names:
        validate(rendered["DaemonSet", name], "1.34", strict=True)
        assert pod_of(rendered, name)["nodeSelector"] == {"csi.fencefs/no-node": "true"}


def test_every_container_takes_resources_and_a_pull_policy_and_shows_its_command():
    limits = [f"{part}.resources.limits.cpu=3" for part in ("daemon", "driver", "sidecars", "binder", "helpers")]
    values = ",".join([*limits, "reservation.resources.limits.memory=5Gi,drive.type=mounted,image.pullPolicy=Never"])
    containers = containers_of(render(values) | render(f"{values},erase=true"))
    assert all(found["resources"]["limits"]["cpu"] == 3 and found["imagePullPolicy"] == "Never" for found in containers.values())
    assert containers["reservation"]["resources"]["limits"]["memory"] == "5Gi"
    assert "FENCEFS_CSI_COMMAND" not in json.dumps(containers)
    assert [containers[name]["args"][0] for name in ("binder", "reservation", "check")] == ["bind-claims", "idle", "await-erased"]


def test_the_wait_and_the_inodes_can_be_left_unbounded():
    arguments = pod_of(render("daemon.maxWait=none,drive.minFreeInodes=0%"), "fencefs")["containers"][0]["args"]
    assert "--options=x-fencefs.no-max-wait" in arguments
    assert not re.search("max-wait=|min-free-inodes", str(arguments))


@pytest.mark.parametrize("value", ["tag=mine", "driverDigest=sha256:" + "0" * 64])
def test_every_image_gets_the_same_commands(value):
    containers = containers_of(render(f"image.{value}") | render(f"image.{value},erase=true,kubeletDir=/k,drive.path=/d"))
    assert containers["check"]["args"] == ["await-erased", "/k", "kubelet:/d", "kubelet:/k/fencefs"]
    assert [containers[name]["args"] for name in ("binder", "reservation")] == [["bind-claims"], ["idle"]]


def test_a_request_may_equal_its_limit_in_another_unit():
    render("daemon.resources.limits.memory=4294967296,daemon.resources.limits.cpu=0.7,daemon.ownRequests.cpu=700m")


def test_a_subchart_selects_nodes_by_another_label_alone(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts/fencefs", symlinks=True)
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: parent, version: 9.0.0}")
    (tmp_path / "values.yaml").write_text("fencefs: {nodeSelector: {fencefs: false, pool: gpu}}")
    rendered = render("global.team=mine", tmp_path)
    assert pod_of(rendered, "fencefs")["nodeSelector"] == {"pool": "gpu"}
    assert rendered == render("nodeSelector.fencefs=null,nodeSelector.pool=gpu")


def test_no_pod_that_may_preempt_requests_anything():
    values = "drive.type=mounted,daemon.resources.limits.memory=8Gi,driver.resources.limits.cpu=1"
    rendered = render(values) | render(f"{values},erase=true")
    for name in ("fencefs", "fencefs-csi", "fencefs-erase", "fencefs-erase-check"):
        pod = pod_of(rendered, name)
        assert pod["priorityClassName"] == "system-node-critical"
        assert all(container["resources"]["requests"] == NOTHING for container in pod["containers"] + pod.get("initContainers", []))
    assert pod_of(rendered, "fencefs")["containers"][0]["resources"]["limits"] == {"memory": "8Gi"}
    reservation = pod_of(rendered, "fencefs-reservation")
    assert reservation["containers"][0]["resources"]["requests"] == {"cpu": "250m", "memory": "4Gi"}
    priority = rendered["PriorityClass", reservation["priorityClassName"]]
    assert priority["preemptionPolicy"] == "Never" and priority["value"] == 10**9


def test_a_limit_without_a_request_is_reserved():
    values = ["requests.memory=null", "requests.cpu=0", "limits.memory=8Gi", "limits.cpu=2"]
    rendered = render(",".join(f"daemon.resources.{value}" for value in values))
    assert pod_of(rendered, "fencefs-reservation")["containers"][0]["resources"]["requests"] == {"cpu": 0, "memory": "8Gi"}


@pytest.mark.parametrize(
    ("value", "millicores"),
    [
        ("resources.requests.cpu=0.7", ["700"]),
        ("resources.limits.cpu=2,daemon.ownRequests.cpu=0m", ["2000"]),
        ("resources.requests.cpu=0m", []),
        ("resources.requests.cpu=1,daemon.ownRequests.cpu=250m", []),
    ],
)
def test_the_daemons_pod_is_burstable_and_gets_the_reserved_weight(value, millicores):
    containers = containers_of(render(f"daemon.resources.requests.cpu=null,daemon.{value}"))
    assert [found["value"] for found in containers["driver"]["env"] if found["name"] == "FENCEFS_CSI_DAEMON_CPU"] == millicores
    assert containers["cpu-weight"]["resources"]["limits"]["memory"] if millicores else "cpu-weight" not in containers
    assert containers["reservation"]["resources"]["limits"] == {"memory": "4Gi"}


def test_an_unused_monitoring_label_may_have_any_name():
    assert render("monitoring.labels.Team/name=mine") == render("erase=false")


def test_the_usual_values_reach_the_pods():
    images = ["image.daemon", "image.driver", "sidecars.registrar", "sidecars.provisioner"]
    digests = [f"sha256:{number:064}" for number in range(4)]
    rule = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0]"
    values = [f"{image}Digest={digest}" for image, digest in zip(images, digests, strict=True)]
    values += [f"{rule}.key=gpu,{rule}.operator=Exists", "podLabels.team=a,podAnnotations.note=b,priorityClassName=mine"]
    values += ["seLinuxOptions.type=spc_t,rollout.daemons=7,rollout.drivers=20%,daemon.ownRequests.cpu=2,sidecars.resources.requests.cpu=3"]
    rendered = render(",".join(values))
    for (kind, _), found in rendered.items():
        validate(found, "1.34", strict=True)
        if kind in ("DaemonSet", "Deployment"):
            pod = found["spec"]["template"]
            assert pod["metadata"]["labels"]["team"] == "a" and pod["metadata"]["annotations"]["note"] == "b"
            assert ("gpu" in json.dumps(pod["spec"]["affinity"])) == (kind == "DaemonSet")
    containers = []
    for name, at_once in (("fencefs", 7), ("fencefs-csi", "20%")):
        pod = pod_of(rendered, name)
        assert pod["priorityClassName"] == "mine" and pod["securityContext"] == {"seLinuxOptions": {"type": "spc_t"}}
        assert at_once in rendered["DaemonSet", name]["spec"]["updateStrategy"]["rollingUpdate"].values()
        containers += pod["containers"]
    assert [container["image"].partition("@")[2] for container in containers] == digests
    assert [container["resources"]["requests"]["cpu"] for container in containers] == [2, "0", 3, 3]


@pytest.mark.parametrize(
    "values",
    [
        "drive.typ=blank",
        "daemon.maxWait=5",
        "daemon.ownRequests.memroy=1Gi",
        "binder.resources.limits.cpus=1",
        "drive.minFreeInodes=100%",
        "image.pullPolicy=always",
        "helpers.resources.limits.cpus=1",
        "erase=true,helpers.resources.limits.cpus=1",
        "reservation.resources.limits.memory=1Gi",
        "rollout.daemons=0",
        "rollout.drivers=150%",
        "image.daemonDigest=abc",
        "podLabels.app=mine",
        "affinity.nodeAffinity.required=gpu",
        "daemon.resources.requests.memroy=1Gi",
        "daemon.resources.limits.memory=4G",
        "daemon.resources.limits.cpu=1,daemon.ownRequests.cpu=1001m",
        "drive.type=nvme",
        "drive.size=100",
        "drive.size=0%",
        "drive.minFree=100%",
        "nodeSelector=null",
        "drive.path=srv/kv",
        "drive.type=mounted,drive.path=/var/lib",
        "drive.devices={/dev/a}",
        "drive.type=blank,drive.devices={nvme1n1}",
        "drive.type=blank,drive.devices={/dev/a,/dev/a}",
        "nodeSelector.gpu=true",
        "image.registry=https://mine",
        "etcd.url=etcd://user:password@etcd1/kv",
        "daemon.resources.requests.memory=4GB",
    ],
)
def test_a_bad_value_is_refused_by_its_name(values):
    field = re.split("[.,]", values.rpartition("=")[0])[-1]
    with pytest.raises(ChildProcessError, match=f"(?s)Error: .*{field}"):
        render(values)
