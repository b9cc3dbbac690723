groups:
  - name: fencefs
    rules:
      - alert: FencefsDown
        # Any job: the second part matches a target that has exported fencefs metrics within a day.
        expr: (up{job="fencefs"} == 0) or (up == 0 and on (job, instance) last_over_time(fencefs_quota_bytes[1d]))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} serves no metrics"
          action: "systemctl status fencefs@NAME; journalctl -u fencefs@NAME; in Kubernetes: kubectl logs -n fencefs POD"
      - alert: FencefsDriveMissing
        expr: fencefs_drive_missing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} serves without its drive {{ $labels.drive }}: no value is stored, and removals fail"
          action: "fencefs status MOUNTPOINT says why; repair or replace the drive and mount it; engines need no restart"
      - alert: FencefsStoreDoesNotOpen
        expr: fencefs_stand_in{cause=~"store|daemon"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the drive of {{ $labels.instance }} works, but its {{ $labels.cause }} does not: no value is stored, and removals fail"
          action: "fencefs doctor MOUNTPOINT names the cause and the cure; engines need no restart"
      - alert: FencefsCannotJoinFleet
        expr: fencefs_stand_in{cause="coordinator"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot join its fleet: no value is stored, and removals fail"
          action: "fencefs status MOUNTPOINT says why; check etcd, and the mount's address, password and certificates"
      - alert: FencefsDeadMountHeld
        expr: fencefs_dead_mount_holders > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} containers on {{ $labels.instance }} hold a dead mount, so they have no cache"
          action: "fencefs doctor MOUNTPOINT names them; restart them"
      - alert: FencefsDiskFailed
        expr: fencefs_disk_up == 0 unless ignoring (drive, cause) (fencefs_drive_missing or fencefs_stand_in == 1)
        labels: {severity: critical}
        annotations:
          summary: "the store's disk on {{ $labels.instance }} has failed: values are misses and puts fail"
          action: "fencefs status MOUNTPOINT and the kernel's log say why; if it does not recover, unmount, repair or replace the disk, and mount again"
      - alert: FencefsDiskErrors
        expr: increase(fencefs_disk_failures_total[15m]) + ignoring (errno) increase(fencefs_disk_errors_total{errno="EIO"}[15m]) > 0 and fencefs_disk_up == 1
        labels: {severity: warning}
        annotations:
          summary: "the store's disk on {{ $labels.instance }} had errors and works again"
          action: "the kernel's log says why; check the drive's health, or the free space of a thin volume"
      - alert: FencefsDiskHangs
        expr: fencefs_disk_check_age_seconds > 120
        labels: {severity: critical}
        annotations:
          summary: "the store's disk on {{ $labels.instance }} has not completed a check for two minutes"
          action: "see the kernel's log and iostat; calls that need the disk wait until it answers"
      - alert: FencefsRestarted
        expr: fencefs_unclean_start == 1 and fencefs_uptime_seconds < 600
        labels: {severity: warning}
        annotations:
          summary: "the daemon on {{ $labels.instance }} has restarted after a crash"
          action: "its log says why the last one died; programs that had files open for writing were told ESTALE"
      - alert: FencefsOverQuota
        expr: fencefs_used_bytes > fencefs_quota_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} holds more than its quota"
          action: "look at pinned bytes and at keys that are edited in place: fencefs status MOUNTPOINT"
      - alert: FencefsEvictionCannotKeepUp
        expr: rate(fencefs_evictions_inline_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "writers on {{ $labels.instance }} wait for eviction"
          action: "lower --low-watermark, or give the store more room"
      - alert: FencefsEvictionErrors
        expr: increase(fencefs_eviction_errors_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "eviction on {{ $labels.instance }} fails to delete keys"
          action: "the log names the files; is one immutable, or the disk read-only?"
      - alert: FencefsQuarantine
        expr: increase(fencefs_quarantined_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "records on {{ $labels.instance }} failed validation"
          action: "look at STORE/data/.quarantine, at the disk, and run fencefs fsck when it is unmounted"
      - alert: FencefsRemovalFails
        expr: fencefs_removal_requests{state="failed"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "a removal on {{ $labels.instance }} keeps failing"
          action: "fencefs requests MOUNTPOINT says why; fix that, then fencefs retry MOUNTPOINT"
      - alert: FencefsRemovalWaits
        expr: sum by (instance) (fencefs_removal_requests{state!~"complete|failed"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a removal is still waiting for acknowledgements, as seen from {{ $labels.instance }}"
          action: "fencefs requests MOUNTPOINT names the hosts that it waits for: start them, or, where one never comes back, fencefs forget"
      - alert: FencefsHostAbsent
        expr: fencefs_fleet_storages{state="absent"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} storages of the fleet of {{ $labels.instance }} have no daemon: each removal waits for them"
          action: "fencefs status MOUNTPOINT names them: start them, or, where one never comes back, fencefs forget"
      - alert: FencefsCoordinatorDown
        expr: fencefs_coordinator_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach its coordinator: no removal is accepted or carried out there"
          action: "fencefs status MOUNTPOINT says why; bring etcd back, or the network to it"
      - alert: FencefsCoordinatorRecordsNothing
        expr: fencefs_coordinator_writable == 0 and fencefs_coordinator_up == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the coordinator of {{ $labels.instance }} answers but cannot store anything: no removal is accepted or acknowledged"
          action: "fencefs status MOUNTPOINT says why; a full etcd: compact and defragment it, then etcdctl alarm disarm"
      - alert: FencefsNeverWritten
        # An engine puts what it has missed. The kernel caches missing names, so even a busy engine may show few misses.
        expr: increase(fencefs_tenant_misses_total[10m]) > 0 and increase(fencefs_tenant_written_bytes_total[30m]) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "tenant {{ $labels.tenant }} on {{ $labels.instance }} is asked for keys, but nothing is written to it"
          action: "fencefs doctor MOUNTPOINT/{{ $labels.tenant }} --user USER says whether the engine's user can write"
      - alert: FencefsPutsRefused
        # The alerts on the drive and the store report a stand-in.
        expr: increase(fencefs_tenant_refused_puts_total{cause!="stand_in"}[2m]) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "tenant {{ $labels.tenant }} on {{ $labels.instance }} finds no room for its puts (cause: {{ $labels.cause }})"
          action: "fencefs doctor MOUNTPOINT explains the cause, and names the cure"
      - alert: FencefsTenantFull
        expr: fencefs_tenant_used_bytes > 0.98 * fencefs_tenant_quota_bytes and fencefs_tenant_quota_bytes > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "tenant {{ $labels.tenant }} on {{ $labels.instance }} is at its quota"
          action: "background eviction cannot keep room in it: look at its pins, its reserve and --evict never; fencefs status --sizing estimates what a larger quota would give"
      - alert: FencefsOpenFilesCrowdOut
        # A tenant without a quota has the quota 0. The last part needs another tenant that holds keys.
        expr: >-
          fencefs_tenant_open_bytes > (fencefs_tenant_quota_bytes > 0 or fencefs_tenant_reserve_bytes)
          and fencefs_tenant_open_bytes > ignoring (tenant) group_left 0.1 * fencefs_quota_bytes
          and fencefs_tenant_keys < ignoring (tenant) group_left sum without (tenant) (fencefs_tenant_keys)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "tenant {{ $labels.tenant }} on {{ $labels.instance }} takes other tenants' room with files that it keeps open"
          action: "restart the program that leaks descriptors (lsof MOUNTPOINT); for a tier that is one large file, give the tenant a quota and a reserve of its size"
      - alert: FencefsNoPassthrough
        expr: fencefs_passthrough == 0 unless ignoring (feature) fencefs_kernel_lacks{feature="passthrough"} == 1
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} does not use the passthrough that its kernel offers, so reads and writes are slower"
          action: "it needs root; mount with --passthrough on to be told why not"
      - alert: FencefsRolloutStuck
        # The metrics are those of kube-state-metrics. A rollout advances while the number of old pods falls.
        expr: >-
          (kube_daemonset_status_updated_number_scheduled{daemonset=~"fencefs(-csi|-reservation)?"} < kube_daemonset_status_desired_number_scheduled
          or kube_daemonset_status_number_unavailable{daemonset=~"fencefs(-csi|-reservation)?"} > 0)
          and delta((kube_daemonset_status_desired_number_scheduled - kube_daemonset_status_updated_number_scheduled)[5m:1m]) >= 0
          or kube_deployment_status_replicas_unavailable{deployment="fencefs-binder"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the rollout of {{ $labels.daemonset }}{{ $labels.deployment }} is stuck, or one of its pods stays unready"
          action: "kubectl get pods -n {{ $labels.namespace }} -o wide shows the pod; after an upgrade, run helm rollback now, since a node can lose its mount meanwhile"
