# docs/kubernetes.md shows how to use these values. Install this chart only once in a cluster.

image:
  # The registry that holds the images fencefs and fencefs-csi, including any path before the images' names.
  registry: ""
  # The tag of both images. The default is the chart's version.
  tag: ""
  # The digest of the image fencefs, as sha256:HEX. It overrides the tag, so change it at each upgrade.
  daemonDigest: ""
  # The digest of the image fencefs-csi.
  driverDigest: ""
  # The pull policy of all containers. By default, Kubernetes takes IfNotPresent, or Always for the tag `latest`.
  pullPolicy: ""
  # The names of the Secrets for pulling the images. They must be in the namespace of the Helm release.
  pullSecrets: []

sidecars:
  # The registry and path that hold the images csi-node-driver-registrar and csi-provisioner.
  # The Kubernetes project publishes them in its registry under the path sig-storage. A mirror works too.
  registry: ""
  # The tag of csi-node-driver-registrar.
  registrarTag: v2.14.0
  # The tag of csi-provisioner.
  provisionerTag: v5.3.0
  # The digest of csi-node-driver-registrar.
  registrarDigest: ""
  # The digest of csi-provisioner.
  provisionerDigest: ""
  # The resources of each sidecar. With requests, a new driver pod can preempt another pod on a full node.
  resources: {}

# The labels of the nodes that get a store. Helm merges your map with this one, and an empty result is refused.
# To select by another label alone, also set `fencefs: false`. Outside a subchart, `fencefs: null` does the same.
nodeSelector:
  fencefs: "yes"
# The tolerations of the nodes' pods. By default they tolerate every taint, because GPU nodes are usually tainted.
tolerations:
  - operator: Exists
# The affinity of the nodes' pods, which narrows nodeSelector. An upgrade runs two fencefs pods on a node at once.
affinity: {}
# Further labels for all pods. The label `app` is the chart's own.
podLabels: {}
# Further annotations for all pods.
podAnnotations: {}
# The priority class of the daemon's, the driver's and the erasing pods.
# With any other class, these pods are among the first to be evicted or killed when a node lacks memory.
priorityClassName: system-node-critical
# The SELinux options of the privileged pods. The sidecars may need `type: spc_t` to reach the driver's socket.
seLinuxOptions: {}
# The directory that kubelet uses on each node.
kubeletDir: /var/lib/kubelet
# If sharedOnly is true, there are only shared claims and inline volumes, and nodes may only read from the API.
# The chart refuses it while a claim exists that belongs to one node.
sharedOnly: false

rollout:
  # How many nodes update their daemon at once, as a number or a percentage. Dead nodes do not count.
  daemons: 10%
  # How many nodes update their driver and their reservation at once, as a number or a percentage.
  # After a bad upgrade, no pod can start on that many nodes. Dead nodes count against it.
  drivers: 10%

drive:
  # The type says which disk holds the store on each node.
  # With `kubelet`, it is the disk that kubelet uses.
  # With `mounted`, it is a drive that each node already mounts at `path`.
  # With `blank`, the chart formats the `devices` once, and mounts them at `path`.
  # With `manual`, it is whatever disk holds `path`, and the pod waits until you create the directory `store` there.
  type: kubelet
  # The directory on each node that contains the store, as its subdirectory `store`.
  # With the type kubelet, the default is the directory `fencefs` in kubeletDir. Otherwise it is /var/lib/fencefs.
  # The mountpoint is its subdirectory `mnt`, or `fencefs/mnt` in kubeletDir with the types mounted and blank.
  path: ""
  # The block devices for the type blank. Several devices are joined as RAID 0.
  # The names must be right on every node, so prefer those in /dev/disk/by-path.
  # They get an ext4 with the label `fencefs`, and a device with that label is used as it is.
  # Each node needs wipefs and mkfs.ext4, and mdadm for several devices.
  devices: []
  # The store's quota (--size). The default is 80% with the types kubelet and manual.
  # Otherwise it is 90%, or 80% of the space that other files on the drive leave.
  size: ""
  # The space to leave free on the disk (--min-free). The default is 20% with the types kubelet and manual,
  # because kubelet by default evicts pods below 10% (nodefs) or 15% (imagefs).
  minFree: ""
  # The share of the disk's inodes to leave free (--min-free-inodes). The default is 10% with the types kubelet
  # and manual, because kubelet by default evicts pods below 5%. With 0%, none are left.
  minFreeInodes: ""

daemon:
  # The daemon's resources. The pod fencefs-reservation makes the requests, so that an upgrade needs no room.
  # The daemon's pod still gets the CPU weight of the request.
  # Request 300 bytes of memory for each key in the store. 4Gi is enough for about 14 million keys.
  # There are no limits, because every pod that opens a cached file waits for the daemon.
  resources:
    requests: {cpu: 250m, memory: 4Gi}
  # Requests of the daemon's own pod. With `cpu`, kubelet alone sets the pod's CPU weight, and there is no cpu-weight.
  # An upgrade preempts another pod on each node that has less than these requests left.
  ownRequests: {}
  # How long calls wait while the store is being opened, after a crash or in an upgrade (--max-wait).
  # After that, lookups miss and puts fail until it is open. With `none`, calls wait for as long as it takes.
  maxWait: 1s
  # Further command-line options for `fencefs mount`.
  extraArgs: []

reservation:
  # The priority class of the pod that makes the daemon's requests.
  # With the chart's class, it preempts nobody, and only critical pods preempt it.
  priorityClassName: fencefs-reservation
  # The `limits` of that pod, whose requests are those of daemon.resources. By default, its memory limit is its
  # request, and it has the daemon's CPU limit if that is above the request.
  resources: {}

helpers:
  # The resources of the containers cpu-weight, prepare and drive, and of those that erase.
  # With requests, a new pod can preempt another pod on a full node.
  resources: {}

driver:
  # The CSI driver's resources. With requests, a new driver pod can preempt another pod on a full node.
  resources: {}
  # Further command-line options for the CSI driver. `fencefs-csi --help` lists them.
  extraArgs: []

binder:
  # The labels of the nodes on which the pod that binds shared claims may run. It needs no store.
  nodeSelector: {}
  # The binder's tolerations. If there are none, it tolerates the usual taints of system nodes and of NVIDIA GPUs.
  tolerations: []
  # The binder's affinity. If there is none, it prefers nodes that do not run fencefs.
  affinity: {}
  # The binder's resources. Without requests, it also starts in a full cluster.
  resources: {}
  # The binder's priority class.
  priorityClassName: fencefs

etcd:
  # The etcd members and a key prefix, such as etcd://etcd1:2379,etcd2:2379,etcd3:2379/kv.
  # If the nodes share an etcd, one `fencefs remove-all` clears a tenant on all nodes.
  # This choice is permanent: a store that has used an etcd cannot be mounted without that etcd.
  url: ""
  # The name of a Secret, which is mounted at /etc/fencefs. Its key `fleet` must hold the file that
  # `fencefs mount --coordinator-file` reads. Put the certificates that this file names into the same Secret.
  secret: ""

monitoring:
  # Whether to create a PodMonitor, which needs the Prometheus Operator, and the Secret fencefs-metrics. Only a client
  # that sends the Secret's `token` as its bearer token gets the volumes' metrics. Without a PodMonitor, make it yourself.
  podMonitor: false
  # Whether to create a PrometheusRule with the alerts, which needs the Prometheus Operator.
  alerts: false
  # Whether to create a ConfigMap with the dashboard. It has the label grafana_dashboard, for Grafana's sidecar.
  dashboard: false
  # Labels to put on these objects, so that your Prometheus selects them.
  labels: {}

# If erase is true, the chart stops fencefs, deletes the store on every selected node, and makes the devices blank.
# Set it with `helm upgrade` before `helm uninstall`, which by itself leaves the stores on the nodes.
erase: false

# Leave this as it is. The chart refuses values that lack it, since they have outdated defaults.
defaultsVersion: 2
