{{- $drive := .Values.drive }}
{{- $hasOwnDrive := include "fencefs.hasOwnDrive" . }}
{{- $cpuWeight := include "fencefs.cpuWeight" . }}
# GKE admits pods of these priority classes only in a namespace whose quota names them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: critical-pods
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
spec:
  hard:
    pods: "100000"
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
{{- if not .Values.erase }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ set (include "fencefs.labels" . | fromJson) "app" "fencefs" | toJson }}
spec:
  selector:
    matchLabels:
      app: fencefs
  # Set no minReadySeconds. With maxSurge, Kubernetes can miss that this time has passed, and the rollout hangs.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # The new pod starts beside the old one and takes its mount over.
      maxSurge: {{ (.Values.rollout).daemons | default "10%" }}
      maxUnavailable: 0
  template:
    metadata:
      {{- include "fencefs.podMetadata" (list . "fencefs" (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9469" "cluster-autoscaler.kubernetes.io/enable-ds-eviction" "false")) | nindent 6 }}
    spec:
      {{- include "fencefs.privilegedPod" . | nindent 6 }}
      automountServiceAccountToken: false
      # A stop saves the index, in a time that grows with the keys. If it is cut off, the next start scans the store.
      terminationGracePeriodSeconds: 600
      # The daemon identifies writers by their process IDs, and a new pod finds the old one's daemon.
      hostPID: true
      {{- if or $hasOwnDrive $cpuWeight }}
      initContainers:
        {{- if $cpuWeight }}
        {{- $resources := include "fencefs.resources" (.Values.helpers).resources | fromJson }}
        # Does nothing, but its limit makes the pod Burstable. All BestEffort pods together have the lowest weight.
        - name: cpu-weight
          {{- include "fencefs.imageFields" (list . (include "fencefs.driverImage" .)) | nindent 10 }}
          args: [--version]
          {{- $memory := ternary $resources.requests.memory "128Mi" (gt (include "fencefs.number" $resources.requests.memory | float64) 128e6) }}
          resources: {{ merge $resources (dict "limits" (dict "memory" $memory)) | toJson }}
          {{- include "fencefs.unprivileged" . | nindent 10 }}
        {{- end }}
        {{- if $hasOwnDrive }}
        # If this fails, the daemon serves without the drive, and the container `drive` of the driver's pod keeps trying.
        {{- include "fencefs.driveContainer" (list . "prepare" "prepare-node" "--may-fail") | nindent 8 }}
        {{- end }}
      {{- end }}
      # A second container could make this pod unready, and a rollout deletes an unready pod together with its mount.
      containers:
        - name: fencefs
          {{- include "fencefs.imageFields" (list . (include "fencefs.daemonImage" .)) | nindent 10 }}
          args:
            - mount
            - --foreground
            - --preset=engines
            - --take-over
            # If the new daemon dies within this time, the old pod serves the mount again.
            - --options=probation=15s
            {{- $maxWait := .Values.daemon.maxWait | default "1s" }}
            {{- if ne $maxWait "none" }}
            - --options=max-wait={{ $maxWait }}
            {{- else }}
            - --options=x-fencefs.no-max-wait
            {{- end }}
            {{- /* kubelet evicts pods below 10 % (nodefs) and 15 % (imagefs) of free space, and 5 % of free inodes. */}}
            {{- $mayBeKubelets := has $drive.type (list "kubelet" "manual") }}
            {{- with $drive.size | default (ternary "80%" "" $mayBeKubelets) }}
            - --size={{ . }}
            {{- end }}
            {{- with $drive.minFree | default (ternary "20%" "" $mayBeKubelets) }}
            - --min-free={{ . }}
            {{- end }}
            {{- $inodes := $drive.minFreeInodes | default (ternary "10%" "0%" $mayBeKubelets) }}
            {{- if ne $inodes "0%" }}
            - --options=min-free-inodes={{ $inodes }}
            {{- end }}
            - --allow-other
            # For pods with hostUsers: false.
            - --allow-idmap
            - --options=metrics-listen=[::]:9469
            # Other pods must not learn the volumes' names and figures. An image of 0.8.0 ignores an option in this form.
            - --options=x-fencefs.metrics-token-file=/etc/fencefs-metrics/token
            {{- with .Values.etcd.url }}
            - {{ print "--coordinator=" . | quote }}
            {{- end }}
            {{- if .Values.etcd.secret }}
            - --coordinator-file=/etc/fencefs/fleet
            {{- end }}
            {{- range .Values.daemon.extraArgs }}
            - {{ quote . }}
            {{- end }}
            {{- if $hasOwnDrive }}
            - --require-drive=/srv/fencefs/drive
            - --serve-without-drive
            - /srv/fencefs/drive/store
            {{- else }}
            - /srv/fencefs/store
            {{- end }}
            - /srv/fencefs/mnt
          env:
            # A removal that waits names this node, and not the pod.
            - {name: FENCEFS_NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext:
            # For mount(2), and for the kernel to take backing files.
            privileged: true
          # reservation.yaml makes the requests. Here they would let an upgrade's second pod preempt an engine.
          resources: {{ include "fencefs.resources" (dict "requests" .Values.daemon.ownRequests "limits" (.Values.daemon.resources).limits) }}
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
            {{- if .Values.etcd.secret }}
            - {name: etcd, mountPath: /etc/fencefs, readOnly: true}
            {{- end }}
            {{- if eq $drive.type "manual" }}
            # Unused, but kubelet checks only the volumes that a container mounts.
            - name: drive
              mountPath: /drive
              readOnly: true
            {{- end }}
      volumes:
        - name: fuse
          hostPath:
            path: /dev/fuse
            type: CharDevice
        - {name: metrics, secret: {secretName: fencefs-metrics, optional: true, defaultMode: 256}}
        - name: fencefs
          hostPath:
            path: {{ include "fencefs.path" . | quote }}
            type: {{ include "fencefs.pathType" . }}
        {{- with .Values.etcd.secret }}
        # The daemon refuses a password that others can read.
        - {name: etcd, secret: {secretName: {{ quote . }}, defaultMode: 256}}
        {{- end }}
        {{- if eq $drive.type "manual" }}
        - name: drive
          hostPath:
            path: {{ print (include "fencefs.path" .) "/store" | quote }}
            type: Directory
        {{- end }}
{{- end }}
