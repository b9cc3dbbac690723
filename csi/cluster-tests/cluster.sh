#!/usr/bin/env bash
# A real one-node Kubernetes (etcd, API server, controllers, scheduler, kubelet, containerd, runc) without a network.
#   node.sh tools             download the programs from Debian and conda-forge; installs nothing on the machine
#   node.sh up                create the node and wait until it is Ready
#   node.sh run COMMAND...    run a command on the node; kubectl and ctr are set up there
#   node.sh image NAME FILE   make an image whose entry point is the static program FILE
#   node.sh idle-image NAME   make an image that does nothing
#   node.sh stop              kill every process of the node, as a power cut would
#   node.sh start             start a stopped node
#   node.sh down              end every process and delete the node
# FENCEFS_CLUSTER is the directory for all of it (target/cluster). Needs root, cgroup v1, micromamba, apt-get, ip and openssl.
#
# The node has its own network, mount, PID, IPC, UTS and cgroup namespaces, and no route out. Its cgroups lie below the
# caller's. kubelet insists on six sysctls of the whole machine: the node sees read-only files with the wanted values in
# their place, and the machine's stay as they are. The node's /var/lib is a tmpfs of 2 GiB, on which kubelet evicts pods at
# its default thresholds.
set -euo pipefail

self=$(realpath "$0")
home=$(realpath -m "${FENCEFS_CLUSTER:-target/cluster}")
tools=$home/tools state=$home/node
controllers=(cpu cpuacct cpuset memory devices freezer blkio pids)
node_address=10.88.0.1 api_address=10.96.0.1
node_environment=(env -i "FENCEFS_CLUSTER=$home" "HOME=$state" "KUBECONFIG=$state/kubeconfig" CONTAINERD_NAMESPACE=k8s.io
    "TERM=${TERM:-dumb}" "PATH=$tools/conda/bin:$tools/debian/usr/bin:$tools/debian/usr/sbin:/usr/sbin:/usr/bin:/sbin:/bin")

die() {
    echo "node.sh: $*" >&2
    exit 1
}

retry() {
    local deadline=$((SECONDS + $1))
    shift
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || die "timed out: $* (logs are in $state/log)"
        sleep 1
    done
}

# The node's first process, as this machine numbers it.
node_pid() {
    local parent pid
    parent=$(cat "$state/pid" 2>/dev/null) && pid=$(pgrep --parent "$parent") || return 1
    grep -qzxF "FENCEFS_CLUSTER=$home" "/proc/$pid/environ" && echo "$pid"
}

join_cgroups() {
    local group
    while read -r group; do echo "$BASHPID" >"$group/cgroup.procs"; done <"$state/cgroups"
}

run() (
    pid=$(node_pid) || die "the node is not up"
    join_cgroups
    exec nsenter --target "$pid" --mount --net --pid --ipc --uts --cgroup --wdns="$PWD" "${node_environment[@]}" "$@"
)

tools() {
    [ ! -e "$tools/complete" ] || return 0
    command -v micromamba >/dev/null || die "no micromamba, which installs Kubernetes from conda-forge"
    rm -rf "$tools"
    mkdir -p "$tools/debs"
    micromamba create -qy -p "$tools/conda" -c conda-forge etcd kubernetes-{server,node,client}=1.34
    (cd "$tools/debs" && apt-get download -qq containerd runc containernetworking-plugins busybox-static)
    for deb in "$tools"/debs/*.deb; do dpkg-deb -x "$deb" "$tools/debian"; done
    touch "$tools/complete"
}

# import NAME ROOT ENTRYPOINT: a directory becomes an image of one layer.
import() {
    local archive digest
    archive=$(mktemp -d -p "$state")
    tar -C "$2" --owner 0 --group 0 -cf "$archive/layer.tar" .
    digest=$(sha256sum <"$archive/layer.tar" | cut -d' ' -f1)
    cat >"$archive/config.json" <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "rootfs": {"type": "layers", "diff_ids": ["sha256:$digest"]},
 "config": {"Env": ["PATH=/usr/bin:/bin"], "Entrypoint": $3}}
END
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$1\"], \"Layers\": [\"layer.tar\"]}]" >"$archive/manifest.json"
    tar -C "$archive" -c manifest.json config.json layer.tar | run ctr images import - >/dev/null
    rm -r "$archive"
}

image() {
    local root program=${1%:*}
    root=$(mktemp -d -p "$state") program=${program##*/}
    chmod 755 "$root" && mkdir -p "$root/usr/bin"
    strip -o "$root/usr/bin/$program" "$2"
    import "$1" "$root" "[\"/usr/bin/$program\"]"
    rm -r "$root"
}

idle_image() { import "$1" "$state/busybox" '["sh", "-c", "trap exit TERM; sleep 1000d & wait", "idle"]'; }

configure() {
    cd "$state"
    openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=fencefs-cluster -keyout key.pem -out cert.pem \
        -addext "subjectAltName=IP:$api_address,IP:$node_address" 2>/dev/null
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    cat >kubeconfig <<END
{apiVersion: v1, kind: Config, current-context: mini, contexts: [{name: mini, context: {cluster: mini, user: admin}}],
 clusters: [{name: mini, cluster: {server: "https://$api_address", certificate-authority: cert.pem}}],
 users: [{name: admin, user: {token: "$token"}}]}
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$tools/debian/usr/lib/cni", conf_dir = "$state/cni"}
END
    mkdir cni
    cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods0", "isGateway": true,
 "ipam": {"type": "host-local", "subnet": "${node_address%.1}.0/24", "routes": [{"dst": "$api_address/32"}]}}]}
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
protectKernelDefaults: true
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: {nodefs.available: "10%", imagefs.available: "15%"}
imageGCHighThresholdPercent: 100
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
resolvConf: ""
volumePluginDir: /var/lib/kubelet/volume-plugins
volumeStatsAggPeriod: 10s
END
}

# The node's first process. When it ends, the kernel ends all the others and drops their mounts.
init() {
    cd "$state"
    # Copies of other people's FUSE and loop mounts would keep them busy.
    findmnt -rn -o TARGET,FSTYPE,SOURCE | tac | while read -r target type source; do
        [[ $type != fuse.* && $type != fuse && $source != /dev/loop* || $home/ == "$target"/* ]] || umount -l "$target" || true
    done
    for path in /proc/sys/vm /proc/sys/kernel; do mount --bind -o ro "$path" "$path"; done
    for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1} \
        kernel/keys/{root_maxkeys=1000000,root_maxbytes=25000000}; do
        echo "${setting#*=}" >"sysctl.${setting##*/}"
        mount --bind -o ro "sysctl.${setting##*/}" "/proc/sys/${setting%=*}"
    done
    mount --bind /dev/null /dev/kmsg
    umount -R /sys/fs/cgroup
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
    for controller in "${controllers[@]}"; do mount --mkdir -t cgroup -o "$controller" cgroup "/sys/fs/cgroup/$controller"; done
    mount -t tmpfs -o mode=755 tmpfs /run
    mount --bind lib /var/lib
    mount --bind log /var/log
    mount --make-rshared /
    hostname node1
    ip link set lo up
    ip link add pods0 type bridge
    ip address add "$node_address/24" dev pods0
    # The API server listens at its Service's own address, so no kube-proxy is needed.
    ip address add "$api_address/32" dev lo
    ip link set pods0 up

    touch /run/node-is-set-up
    launch() { "$@" >>"log/$1.log" 2>&1 & }
    launch etcd --data-dir etcd
    launch containerd --config containerd.toml
    launch kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address "$api_address" --secure-port 443 \
        --advertise-address "$node_address" --service-cluster-ip-range "${api_address%.1}.0/24" \
        --tls-cert-file cert.pem --tls-private-key-file key.pem --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-account-issuer fencefs-cluster --service-account-key-file key.pem --service-account-signing-key-file key.pem \
        --allow-privileged --kubelet-preferred-address-types InternalIP
    retry 300 kubectl get --raw /readyz
    launch kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --root-ca-file cert.pem \
        --service-account-private-key-file key.pem --flex-volume-plugin-dir /var/lib/kubelet/volume-plugins
    launch kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
    (while :; do kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip "$node_address" -v 2 || sleep 1; done) \
        >>log/kubelet.log 2>&1 &
    while :; do sleep 1d & wait $! || true; done
}

up() {
    [ -x "$tools/conda/bin/kubelet" ] || die "run 'node.sh tools' first"
    [ ! -e "$state" ] || die "run 'node.sh down' first"
    [ -e /sys/fs/cgroup/memory/cgroup.procs ] || die "needs cgroup v1"
    mkdir -p "$state"/{lib,log,busybox/bin}
    mount --make-private -t tmpfs -o size=2G,mode=755 fencefs-cluster "$state/lib"
    (configure)
    for controller in "${controllers[@]}"; do
        parent=/sys/fs/cgroup/$controller$(sed -n "s/^[0-9]*:$controller://p" /proc/self/cgroup)
        mkdir "$parent/fencefs-cluster.$$"
        echo "$parent/fencefs-cluster.$$" >>"$state/cgroups"
        [ "$controller" != cpuset ] || for file in cpuset.{cpus,mems}; do cat "$parent/$file" >"$parent/fencefs-cluster.$$/$file"; done
    done
    start

    cp "$tools/debian/bin/busybox" "$state/busybox/bin/"
    for applet in $("$state/busybox/bin/busybox" --list); do [ "$applet" = busybox ] || ln -s busybox "$state/busybox/bin/$applet"; done
    idle_image pause:1
    import busybox:1.37 "$state/busybox" null
    retry 300 run kubectl wait --for=condition=Ready node/node1
    retry 120 run kubectl get serviceaccount default
}

start() {
    (
        join_cgroups
        echo "$BASHPID" >"$state/pid"
        exec setsid unshare --net --mount --pid --ipc --uts --cgroup --fork --kill-child --mount-proc \
            "${node_environment[@]}" bash "$self" init
    ) </dev/null >>"$state/log/init.log" 2>&1 &
    retry 120 run test -e /run/node-is-set-up
    retry 120 run ctr version
    retry 300 run kubectl get --raw /readyz
}

stop() {
    local pid
    if pid=$(node_pid); then
        kill -KILL "$pid"
        retry 60 test ! -e "/proc/$pid"
    fi
}

down() {
    local group
    stop
    if [ -e "$state/cgroups" ]; then
        while read -r group; do
            [ ! -e "$group" ] || retry 30 find "$group" -depth -type d -exec rmdir {} +
        done <"$state/cgroups"
    fi
    ! mountpoint -q "$state/lib" || umount "$state/lib"
    rm -rf --one-file-system "$state"
}

case ${1:-} in
tools | up | stop | start | down | init | run | image) "$@" ;;
idle-image) idle_image "$2" ;;
*) die "usage: node.sh tools | up | run COMMAND... | image NAME FILE | idle-image NAME | stop | start | down" ;;
esac
