# A mount on every node that has the label fencefs=yes: the store is /var/lib/fencefs/store of the node, the mount
# /var/lib/fencefs/mnt, seen by the node and by each pod that mounts it with propagation. Mount the cache's drive at
# /var/lib/fencefs, then run `mkdir /var/lib/fencefs/store`: the pod waits for that directory, and so for the drive.
apiVersion: v1
kind: Namespace
metadata:
  name: fencefs
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
# GKE admits pods of these priority classes only in a namespace whose quota names them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: critical-pods
  namespace: fencefs
  labels: {app.kubernetes.io/name: fencefs}
spec:
  hard:
    pods: "100000"
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs
  namespace: fencefs
  labels: {app: fencefs, app.kubernetes.io/name: fencefs}
spec:
  selector:
    matchLabels:
      app: fencefs
  # Set no minReadySeconds. With maxSurge, Kubernetes can miss that this time has passed, and the rollout hangs.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # The new pod starts beside the old one and takes its mount over.
      maxSurge: 10%
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app: fencefs
        app.kubernetes.io/name: fencefs
        app.kubernetes.io/component: daemon
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9469"
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"
    spec:
      nodeSelector:
        fencefs: "yes"
      # The label chooses the nodes, and GPU nodes are usually tainted.
      tolerations:
        - operator: Exists
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      # A stop saves the index, in a time that grows with the keys. If it is cut off, the next start scans the store.
      terminationGracePeriodSeconds: 600
      # The daemon identifies writers by their process IDs, and a new pod finds the old one's daemon.
      hostPID: true
      initContainers:
        # Does nothing, but its limit makes the pod Burstable. All BestEffort pods together have the lowest weight.
        - name: cpu-weight
          image: fencefs-csi:0.8.0
          args: [--version]
          resources:
            requests: {cpu: "0", memory: "0"}
            limits: {memory: 128Mi}
          securityContext:
            runAsUser: 65534
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      # A second container could make this pod unready, and a rollout deletes an unready pod together with its mount.
      containers:
        - name: fencefs
          image: fencefs:0.8.0
          args:
            - mount
            - --foreground
            - --preset=engines
            - --take-over
            # If the new daemon dies within this time, the old pod serves the mount again.
            - --options=probation=15s
            - --options=max-wait=1s
            # For a disk that kubelet uses too: it evicts pods below 10 % (nodefs) and 15 % (imagefs) of free space.
            # On a drive of its own, delete these three lines.
            - --size=80%
            - --min-free=20%
            - --options=min-free-inodes=10%
            - --allow-other
            # For pods with hostUsers: false.
            - --allow-idmap
            - --options=metrics-listen=[::]:9469
            # Other pods must not learn the volumes' names and figures. An image of 0.8.0 ignores an option in this form.
            - --options=x-fencefs.metrics-token-file=/etc/fencefs-metrics/token
            - /srv/fencefs/store
            - /srv/fencefs/mnt
          env:
            # A removal that waits names this node, and not the pod.
            - {name: FENCEFS_NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext:
            # For mount(2), and for the kernel to take backing files.
            privileged: true
          # No limits: every pod's open() waits for this daemon, and its memory grows with the number of keys.
          # reservation.yaml makes the requests. Here they would let an upgrade's second pod preempt an engine.
          # The driver keeps this pod's CPU weight, so without csi-driver.yaml, request 250m here.
          resources:
            requests: {cpu: "0", memory: "0"}
          ports:
            - name: metrics
              containerPort: 9469
          # Only this pod's own daemon answers here, so the old pod stays until the probation is over. A scan of the store
          # after a crash may take a day. A readiness probe could fail later, and a rollout deletes an unready pod.
          startupProbe:
            httpGet: {path: "/metrics?after-probation", port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 43200
          # The last resort, after five minutes: the supervisor replaces a frozen daemon without ending the mount.
          # It passes while a new daemon is scanning the store, and with a failed disk, which no restart repairs.
          livenessProbe:
            exec:
              command: ["fencefs", "status", "--alive", "/srv/fencefs/mnt"]
            periodSeconds: 30
            timeoutSeconds: 15
            failureThreshold: 10
            terminationGracePeriodSeconds: 10
          volumeMounts:
            - name: fuse
              mountPath: /dev/fuse
            - {name: metrics, mountPath: /etc/fencefs-metrics, readOnly: true}
            # The parent of the mountpoint: a mount below it is to be seen outside.
            - name: fencefs
              mountPath: /srv/fencefs
              mountPropagation: Bidirectional
            # Unused, but kubelet checks only the volumes that a container mounts.
            - name: drive
              mountPath: /drive
              readOnly: true
      volumes:
        - name: fuse
          hostPath:
            path: /dev/fuse
            type: CharDevice
        - {name: metrics, secret: {secretName: fencefs-metrics, optional: true, defaultMode: 256}}
        - name: fencefs
          hostPath:
            path: /var/lib/fencefs
            type: Directory
        - name: drive
          hostPath:
            path: /var/lib/fencefs/store
            type: Directory
