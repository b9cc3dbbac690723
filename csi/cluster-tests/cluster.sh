#!/usr/bin/env bash
# A real Kubernetes (etcd, API server, controllers, scheduler, kubelet, containerd, runc) of three machines, without a way out.
# The MACHINE control has the control plane, and node1 and node2 run the pods.
#   cluster.sh tools                      download the programs from Debian and conda-forge; installs nothing on this machine
#   cluster.sh up                         create the cluster and wait until its nodes are Ready
#   cluster.sh run MACHINE COMMAND...     run a command there; kubectl, helm and ctr are set up
#   cluster.sh load ARCHIVE               give both nodes the image that `podman save` has written
#   cluster.sh import NAME ROOT CONFIG    make an image of a directory; CONFIG has members of its JSON configuration
#   cluster.sh image NAME FILE            make an image whose entry point is the program FILE
#   cluster.sh idle-image NAME            make an image that does nothing
#   cluster.sh stop NODE                  kill every process of a node, as a power cut would
#   cluster.sh start NODE                 start a stopped node
#   cluster.sh down                       end every process and delete the cluster
# FENCEFS_CLUSTER is the directory for all of it (target/cluster). Needs root, cgroup v1, micromamba, apt-get, ip and openssl.
#
# Each machine has its own network, mount, PID, IPC, UTS and cgroup namespaces. Its cgroups lie below the caller's. kubelet
# insists on six sysctls of the whole machine: a node sees read-only files with the wanted values in their place, and the real
# ones stay as they are. A node's /var/lib is a tmpfs of 4 GiB, with an inode for every 16 KiB as on ext4.
# kubelet evicts pods at its default thresholds, and deletes images only then. The images of a whole run take nearly 2 GiB.
set -euo pipefail

self=$(realpath "$0")
home=$(realpath -m "${FENCEFS_CLUSTER:-target/cluster}")
tools=$home/tools state=$home/state
controllers=(cpu cpuacct cpuset memory devices freezer blkio pids)
nodes=(node1 node2)
# nodeN has the address 10.87.0.1N, and its pods have 10.88.N.0/24.
control_address=10.87.0.1 api_address=10.96.0.1
environment=(env -i "FENCEFS_CLUSTER=$home" "HOME=$state" "KUBECONFIG=$state/kubeconfig" CONTAINERD_NAMESPACE=k8s.io
    "TERM=${TERM:-dumb}" "PATH=$tools/conda/bin:$tools/debian/usr/bin:$tools/debian/usr/sbin:/usr/sbin:/usr/bin:/sbin:/bin")

die() {
    echo "cluster.sh: $*" >&2
    exit 1
}

retry() {
    local deadline=$((SECONDS + $1))
    shift
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || die "timed out: $* (logs are in $state/*/log)"
        sleep 1
    done
}

# A machine's first process, as the caller numbers it.
pid_of() {
    local parent pid
    parent=$(cat "$state/$1/pid" 2>/dev/null) && pid=$(pgrep --parent "$parent") || return 1
    grep -qzxF "FENCEFS_CLUSTER=$home" "/proc/$pid/environ" && echo "$pid"
}

join_cgroups() {
    local group
    while read -r group; do echo "$BASHPID" >"$group/cgroup.procs"; done <"$state/$1/cgroups"
}

run() (
    pid=$(pid_of "$1") || die "$1 is not up"
    join_cgroups "$1"
    exec nsenter --target "$pid" --mount --net --pid --ipc --uts --cgroup --wdns="$PWD" "${environment[@]}" "${@:2}"
)

tools() {
    [ ! -e "$tools/complete" ] || [ ! -x "$tools/helm3/bin/helm" ] || return 0
    command -v micromamba >/dev/null || die "no micromamba, which installs Kubernetes from conda-forge"
    rm -rf "$tools"
    mkdir -p "$tools/debs"
    # shellcheck source=.ci/tool-versions.sh
    . "${self%/*}/../../.ci/tool-versions.sh"
    micromamba create -qy -p "$tools/conda" -c conda-forge "etcd=${CONDA_VERSIONS[etcd]}" \
        kubernetes-{server,node,client}="${CONDA_VERSIONS[kubernetes]}" "kubernetes-helm=${CONDA_VERSIONS[kubernetes-helm]}"
    micromamba create -qy -p "$tools/helm3" -c conda-forge "kubernetes-helm=${CONDA_VERSIONS[helm3]}"
    (cd "$tools/debs" && apt-get download -qq containerd runc containernetworking-plugins busybox-static)
    for deb in "$tools"/debs/*.deb; do dpkg-deb -x "$deb" "$tools/debian"; done
    touch "$tools/complete"
}

load() {
    local node
    for node in "${nodes[@]}"; do run "$node" ctr images import - <"$1" >/dev/null; done
}

import() {
    local archive digest
    archive=$(mktemp -d -p "$state")
    tar -C "$2" --owner 0 --group 0 -cf "$archive/layer.tar" .
    digest=$(sha256sum <"$archive/layer.tar" | cut -d' ' -f1)
    cat >"$archive/config.json" <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "rootfs": {"type": "layers", "diff_ids": ["sha256:$digest"]},
 "config": {$3}}
END
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$1\"], \"Layers\": [\"layer.tar\"]}]" >"$archive/manifest.json"
    tar -C "$archive" -cf "$archive/image.tar" manifest.json config.json layer.tar
    load "$archive/image.tar"
    rm -r "$archive"
}

image() {
    local root library program=${1%:*}
    root=$(mktemp -d -p "$state") program=${program##*/}
    chmod 755 "$root" && mkdir -p "$root/usr/bin"
    strip -o "$root/usr/bin/$program" "$2"
    for library in $(ldd "$2" 2>/dev/null | grep -o '/[^ ]*'); do cp --parents --dereference "$library" "$root"; done
    import "$1" "$root" "\"Env\": [\"PATH=/usr/bin\"], \"Entrypoint\": [\"/usr/bin/$program\"]"
    rm -r "$root"
}

idle_image() { import "$1" "$state/busybox" '"Env": ["PATH=/bin"], "Entrypoint": ["sh", "-c", "trap exit TERM; sleep 1000d & wait", "idle"]'; }

configure() {
    cd "$state"
    openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=fencefs-cluster -keyout ca-key.pem -out ca.pem 2>/dev/null
    openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=api -keyout key.pem -out cert.pem \
        -CA ca.pem -CAkey ca-key.pem -addext basicConstraints=CA:FALSE \
        -addext "subjectAltName=IP:$api_address,IP:$control_address" 2>/dev/null
    local token node
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    cat >kubeconfig <<END
{apiVersion: v1, kind: Config, current-context: mini, contexts: [{name: mini, context: {cluster: mini, user: admin}}],
 clusters: [{name: mini, cluster: {server: "https://$api_address", certificate-authority: ca.pem}}],
 users: [{name: admin, user: {token: "$token"}}]}
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$tools/debian/usr/lib/cni", conf_dir = "/run/cni"}
containerd.runtimes.runc = {runtime_type = "io.containerd.runc.v2", options = {BinaryName = "${self%/*}/runc-with-mounts"}}
END
    for node in "${nodes[@]}"; do
        mkdir "$node/cni"
        cat >"$node/cni/pods.conflist" <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods0", "isGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.88.${node#node}.0/24", "routes": [{"dst": "10.0.0.0/8"}]}}]}
END
    done
    cat >audit.yaml <<END
apiVersion: audit.k8s.io/v1
kind: Policy
rules: [{level: Metadata, userGroups: ["system:serviceaccounts:fencefs"], omitStages: [ResponseStarted, ResponseComplete]}]
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
protectKernelDefaults: true
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
enforceNodeAllocatable: []
# The nodes cannot pull an image again.
imageGCHighThresholdPercent: 100
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
resolvConf: ""
volumePluginDir: /var/lib/kubelet/volume-plugins
volumeStatsAggPeriod: 10s
END
}

launch() { "$@" >>"/var/log/$1.log" 2>&1 & }

# A machine's first process. When it ends, the kernel ends all the others and drops their mounts.
init() {
    cd "$state"
    # Copies of other people's FUSE and loop mounts would keep them busy.
    findmnt -rn -o TARGET,FSTYPE,SOURCE | tac | while read -r target type source; do
        [[ $type != fuse.* && $type != fuse && $source != /dev/loop* || $home/ == "$target"/* ]] || umount -l "$target" || true
    done
    for path in /proc/sys/vm /proc/sys/kernel; do mount --bind -o ro "$path" "$path"; done
    for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1} \
        kernel/keys/{root_maxkeys=1000000,root_maxbytes=25000000}; do
        echo "${setting#*=}" >"$1/sysctl.${setting##*/}"
        mount --bind -o ro "$1/sysctl.${setting##*/}" "/proc/sys/${setting%=*}"
    done
    mount --bind /dev/null /dev/kmsg
    umount -R /sys/fs/cgroup
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
    for controller in "${controllers[@]}"; do mount --mkdir -t cgroup -o "$controller" cgroup "/sys/fs/cgroup/$controller"; done
    mount -t tmpfs -o mode=755 tmpfs /run
    mount --bind "$1/lib" /var/lib
    mount --bind "$1/log" /var/log
    mount --make-rshared /
    hostname "$1"
    ip link set lo up
    if [ "$1" = control ]; then init_control; else init_node "$1"; fi
    while :; do sleep 1d & wait $! || true; done
}

init_control() {
    local node
    # Without an address of its own, a bridge changes it when a node restarts.
    ip link add nodes0 address 02:00:00:00:00:01 type bridge
    ip address add "$control_address/24" dev nodes0
    ip link set nodes0 up
    # The API server listens at its Service's own address, so no kube-proxy is needed.
    ip address add "$api_address/32" dev lo
    for node in "${nodes[@]}"; do ip route add "10.88.${node#node}.0/24" via "$control_address${node#node}"; done
    touch /run/is-set-up
    # The tests' fleet shares this etcd.
    launch etcd --data-dir /var/lib/etcd --listen-client-urls "http://$control_address:2379" --advertise-client-urls "http://$control_address:2379"
    launch kube-apiserver --etcd-servers "http://$control_address:2379" --bind-address "$api_address" --secure-port 443 \
        --advertise-address "$control_address" --service-cluster-ip-range "${api_address%.1}.0/24" \
        --tls-cert-file cert.pem --tls-private-key-file key.pem --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-account-issuer fencefs-cluster --service-account-key-file key.pem --service-account-signing-key-file key.pem \
        --audit-policy-file audit.yaml --audit-log-path /var/log/audit.log \
        --allow-privileged --kubelet-preferred-address-types InternalIP
    retry 300 kubectl get --raw /readyz
    launch kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --root-ca-file ca.pem \
        --service-account-private-key-file key.pem --flex-volume-plugin-dir /var/lib/kubelet/volume-plugins
    launch kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
}

init_node() {
    local address=$control_address${1#node}
    retry 120 ip address add "$address/24" dev eth0
    ip link set eth0 up
    ip route add "$api_address/32" via "$control_address"
    echo 1 >/proc/sys/net/ipv4/ip_forward
    ln -s "$state/$1/cni" /run/cni
    touch /run/is-set-up
    launch containerd --config containerd.toml
    (while :; do kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip "$address" -v 2 || sleep 1; done) \
        >>/var/log/kubelet.log 2>&1 &
}

up() {
    local machine controller group file applet
    [ -x "$tools/conda/bin/kubelet" ] || die "run 'cluster.sh tools' first"
    [ ! -e "$state" ] || die "run 'cluster.sh down' first"
    [ -e /sys/fs/cgroup/memory/cgroup.procs ] || die "needs cgroup v1"
    for machine in control "${nodes[@]}"; do
        mkdir -p "$state/$machine"/{lib,log}
        mount --make-private -t tmpfs -o size=4G,nr_inodes=256k,mode=755 fencefs-cluster "$state/$machine/lib"
        for controller in "${controllers[@]}"; do
            group=/sys/fs/cgroup/$controller$(sed -n "s/^[0-9]*:$controller://p" /proc/self/cgroup)/fencefs-$machine.$$
            mkdir "$group"
            echo "$group" >>"$state/$machine/cgroups"
            [ "$controller" != cpuset ] || for file in cpuset.{cpus,mems}; do cat "$group/../$file" >"$group/$file"; done
        done
    done
    (configure)
    for machine in control "${nodes[@]}"; do start "$machine"; done

    mkdir -p "$state/busybox/bin"
    cp "$tools/debian/bin/busybox" "$state/busybox/bin/"
    for applet in $("$state/busybox/bin/busybox" --list); do [ "$applet" = busybox ] || ln -s busybox "$state/busybox/bin/$applet"; done
    idle_image pause:1
    import busybox:1.37 "$state/busybox" '"Env": ["PATH=/bin"]'
    retry 300 run control kubectl wait --for=condition=Ready "${nodes[@]/#/node/}"
    retry 120 run control kubectl get serviceaccount default
}

start() {
    (
        join_cgroups "$1"
        echo "$BASHPID" >"$state/$1/pid"
        exec setsid unshare --net --mount --pid --ipc --uts --cgroup --fork --kill-child --mount-proc \
            "${environment[@]}" bash "$self" init "$1"
    ) </dev/null >>"$state/$1/log/init.log" 2>&1 &
    retry 120 pid_of "$1"
    if [ "$1" != control ]; then
        # The kernel deletes a stopped node's link some time later.
        run control ip link delete "$1" 2>/dev/null || true
        ip link add "$1" netns "$(pid_of control)" type veth peer name eth0 netns "$(pid_of "$1")"
        run control ip link set "$1" master nodes0 up
        run control ip neighbour flush dev nodes0
    fi
    retry 120 run "$1" test -e /run/is-set-up
    [ "$1" = control ] || retry 120 run "$1" ctr version
    retry 300 run "$1" kubectl get --raw /readyz
}

stop() {
    local pid
    if pid=$(pid_of "$1"); then
        kill -KILL "$pid"
        retry 60 test ! -e "/proc/$pid"
    fi
}

down() {
    local machine group
    for machine in "${nodes[@]}" control; do
        stop "$machine"
        if [ -e "$state/$machine/cgroups" ]; then
            while read -r group; do
                [ ! -e "$group" ] || retry 30 find "$group" -depth -type d -exec rmdir {} +
            done <"$state/$machine/cgroups"
        fi
        ! mountpoint -q "$state/$machine/lib" || umount "$state/$machine/lib"
    done
    rm -rf --one-file-system "$state"
}

case ${1:-} in
tools | up | stop | start | down | init | run | load | import | image) "$@" ;;
idle-image) idle_image "$2" ;;
*) sed -n '4,13s/^# //p' "$self" >&2 && exit 2 ;;
esac
