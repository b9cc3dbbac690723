# For `promtool test rules`. Of the instances, `upgraded`, `old-kernel`, `alone` and `reserved` must raise no alert.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'fencefs_disk_up{instance="dead"}', values: 0x20}
      - {series: 'fencefs_disk_failures_total{instance="dead"}', values: 0 1x19}
      - {series: 'fencefs_disk_errors_total{instance="dead",errno="EIO"}', values: 0+9x20}
      - {series: 'fencefs_disk_up{instance="driveless"}', values: 0x20}
      - {series: 'fencefs_drive_missing{instance="driveless",drive="/srv/kv"}', values: 1x20}
      - {series: 'fencefs_stand_in{instance="driveless",cause="drive"}', values: 1x20}
      - {series: 'fencefs_stand_in{instance="dead",cause="store"}', values: 0x20}
      - {series: 'fencefs_disk_up{instance="damaged"}', values: 0x20}
      - {series: 'fencefs_stand_in{instance="damaged",cause="store"}', values: 1x20}
      - {series: 'fencefs_disk_up{instance="refused"}', values: 0x20}
      - {series: 'fencefs_stand_in{instance="refused",cause="coordinator"}', values: 1x20}
      - {series: 'fencefs_dead_mount_holders{instance="restarted"}', values: 2x20}
      - {series: 'fencefs_dead_mount_holders{instance="upgraded"}', values: 0x20}
      - {series: 'fencefs_disk_up{instance="flaky"}', values: 1x20}
      - {series: 'fencefs_disk_failures_total{instance="flaky"}', values: 0x9 1x10}
      - {series: 'fencefs_disk_errors_total{instance="flaky",errno="EIO"}', values: 0x20}
      - {series: 'fencefs_disk_check_age_seconds{instance="hung"}', values: 0+60x20}
      - {series: 'fencefs_unclean_start{instance="crashed"}', values: 0x9 1x10}
      - {series: 'fencefs_uptime_seconds{instance="crashed"}', values: 9000x9 0+60x10}
      - {series: 'fencefs_unclean_start{instance="upgraded"}', values: 0x20}
      - {series: 'fencefs_uptime_seconds{instance="upgraded"}', values: 9000x9 0+60x10}
      - {series: 'fencefs_passthrough{instance="old-kernel"}', values: 0x20}
      - {series: 'fencefs_kernel_lacks{instance="old-kernel",feature="passthrough"}', values: 1x20}
      - {series: 'fencefs_passthrough{instance="not-root"}', values: 0x20}
      - {series: 'fencefs_kernel_lacks{instance="not-root",feature="passthrough"}', values: 0x20}
      - {series: 'fencefs_tenant_open_bytes{instance="leaky",tenant="a"}', values: 50x20}
      - {series: 'fencefs_tenant_quota_bytes{instance="leaky",tenant="a"}', values: 8x20}
      - {series: 'fencefs_tenant_reserve_bytes{instance="leaky",tenant="a"}', values: 0x20}
      - {series: 'fencefs_tenant_keys{instance="leaky",tenant="a"}', values: 3x20}
      - {series: 'fencefs_tenant_keys{instance="leaky",tenant="b"}', values: 5x20}
      - {series: 'fencefs_quota_bytes{instance="leaky"}', values: 100x20}
      - {series: 'fencefs_tenant_open_bytes{instance="unlimited",tenant="a"}', values: 50x20}
      - {series: 'fencefs_tenant_quota_bytes{instance="unlimited",tenant="a"}', values: 0x20}
      - {series: 'fencefs_tenant_reserve_bytes{instance="unlimited",tenant="a"}', values: 0x20}
      - {series: 'fencefs_tenant_keys{instance="unlimited",tenant="a"}', values: 3x20}
      - {series: 'fencefs_tenant_keys{instance="unlimited",tenant="b"}', values: 5x20}
      - {series: 'fencefs_quota_bytes{instance="unlimited"}', values: 100x20}
      - {series: 'fencefs_tenant_open_bytes{instance="alone",tenant="a"}', values: 50x20}
      - {series: 'fencefs_tenant_quota_bytes{instance="alone",tenant="a"}', values: 8x20}
      - {series: 'fencefs_tenant_reserve_bytes{instance="alone",tenant="a"}', values: 0x20}
      - {series: 'fencefs_tenant_keys{instance="alone",tenant="a"}', values: 3x20}
      - {series: 'fencefs_tenant_keys{instance="alone",tenant="b"}', values: 0x20}
      - {series: 'fencefs_quota_bytes{instance="alone"}', values: 100x20}
      - {series: 'fencefs_tenant_open_bytes{instance="reserved",tenant="a"}', values: 50x20}
      - {series: 'fencefs_tenant_quota_bytes{instance="reserved",tenant="a"}', values: 0x20}
      - {series: 'fencefs_tenant_reserve_bytes{instance="reserved",tenant="a"}', values: 60x20}
      - {series: 'fencefs_tenant_keys{instance="reserved",tenant="a"}', values: 3x20}
      - {series: 'fencefs_tenant_keys{instance="reserved",tenant="b"}', values: 5x20}
      - {series: 'fencefs_quota_bytes{instance="reserved"}', values: 100x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FencefsDiskFailed",instance="dead"}', value: 1}
          - {labels: '{alertname="FencefsDriveMissing",instance="driveless"}', value: 1}
          - {labels: '{alertname="FencefsStoreDoesNotOpen",instance="damaged"}', value: 1}
          - {labels: '{alertname="FencefsCannotJoinFleet",instance="refused"}', value: 1}
          - {labels: '{alertname="FencefsDeadMountHeld",instance="restarted"}', value: 1}
          - {labels: '{alertname="FencefsDiskErrors",instance="flaky"}', value: 1}
          - {labels: '{alertname="FencefsDiskHangs",instance="hung"}', value: 1}
          - {labels: '{alertname="FencefsRestarted",instance="crashed"}', value: 1}
          - {labels: '{alertname="FencefsNoPassthrough",instance="not-root"}', value: 1}
          - {labels: '{alertname="FencefsOpenFilesCrowdOut",instance="leaky"}', value: 1}
          - {labels: '{alertname="FencefsOpenFilesCrowdOut",instance="unlimited"}', value: 1}
  - interval: 1m
    input_series:
      - {series: 'fencefs_tenant_misses_total{tenant="never"}', values: 0+2x60}
      - {series: 'fencefs_tenant_written_bytes_total{tenant="never"}', values: 0x60}
      - {series: 'fencefs_tenant_misses_total{tenant="no-longer"}', values: 0+2x60}
      - {series: 'fencefs_tenant_written_bytes_total{tenant="no-longer"}', values: 0+9x9 81x50}
      - {series: 'fencefs_tenant_misses_total{tenant="working"}', values: 0+2x60}
      - {series: 'fencefs_tenant_written_bytes_total{tenant="working"}', values: 0+9x60}
      - {series: 'fencefs_tenant_misses_total{tenant="idle"}', values: 7x60}
      - {series: 'fencefs_tenant_written_bytes_total{tenant="idle"}', values: 0x60}
      - {series: 'fencefs_tenant_misses_total{tenant="one-typo"}', values: 0x54 1x5}
      - {series: 'fencefs_tenant_written_bytes_total{tenant="one-typo"}', values: 0x60}
      - {series: 'fencefs_tenant_misses_total{tenant="reloaded"}', values: 0+2x54 0+2x5}
      - {series: 'fencefs_tenant_written_bytes_total{tenant="reloaded"}', values: 0+9x54 0x5}
    promql_expr_test:
      - expr: count by (alertname, tenant) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="FencefsNeverWritten",tenant="never"}', value: 1}
          - {labels: '{alertname="FencefsNeverWritten",tenant="no-longer"}', value: 1}
  - interval: 1m
    input_series:
      - {series: 'fencefs_tenant_refused_puts_total{tenant="starved",cause="reserves"}', values: 0x4 9+9x5}
      - {series: 'fencefs_tenant_refused_puts_total{tenant="once",cause="quota"}', values: 0x6 1x3}
      - {series: 'fencefs_tenant_refused_puts_total{tenant="no-drive",cause="stand_in"}', values: 0+9x10}
    promql_expr_test:
      - expr: count by (alertname, tenant, cause) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="FencefsPutsRefused",tenant="starved",cause="reserves"}', value: 1}
  - interval: 1m
    input_series:
      - {series: 'kube_daemonset_status_desired_number_scheduled{namespace="stuck",daemonset="fencefs"}', values: 30x20}
      - {series: 'kube_daemonset_status_updated_number_scheduled{namespace="stuck",daemonset="fencefs"}', values: 0x20}
      - {series: 'kube_daemonset_status_number_unavailable{namespace="stuck",daemonset="fencefs"}', values: 0x20}
      - {series: 'kube_daemonset_status_desired_number_scheduled{namespace="last-node",daemonset="fencefs-csi"}', values: 30x20}
      - {series: 'kube_daemonset_status_updated_number_scheduled{namespace="last-node",daemonset="fencefs-csi"}', values: 30x20}
      - {series: 'kube_daemonset_status_number_unavailable{namespace="last-node",daemonset="fencefs-csi"}', values: 1x20}
      - {series: 'kube_daemonset_status_desired_number_scheduled{namespace="advancing",daemonset="fencefs-csi"}', values: 30x20}
      - {series: 'kube_daemonset_status_updated_number_scheduled{namespace="advancing",daemonset="fencefs-csi"}', values: 0+1x20}
      - {series: 'kube_daemonset_status_number_unavailable{namespace="advancing",daemonset="fencefs-csi"}', values: 3x20}
      - {series: 'kube_daemonset_status_desired_number_scheduled{namespace="growing",daemonset="fencefs-csi"}', values: 30+1x20}
      - {series: 'kube_daemonset_status_updated_number_scheduled{namespace="growing",daemonset="fencefs-csi"}', values: 0+1x20}
      - {series: 'kube_daemonset_status_number_unavailable{namespace="growing",daemonset="fencefs-csi"}', values: 3x20}
      - {series: 'kube_daemonset_status_desired_number_scheduled{namespace="done",daemonset="fencefs"}', values: 30x20}
      - {series: 'kube_daemonset_status_updated_number_scheduled{namespace="done",daemonset="fencefs"}', values: 30x20}
      - {series: 'kube_daemonset_status_number_unavailable{namespace="done",daemonset="fencefs"}', values: 0x20}
      - {series: 'kube_daemonset_status_desired_number_scheduled{namespace="foreign",daemonset="other"}', values: 30x20}
      - {series: 'kube_daemonset_status_updated_number_scheduled{namespace="foreign",daemonset="other"}', values: 0x20}
      - {series: 'kube_daemonset_status_number_unavailable{namespace="foreign",daemonset="other"}', values: 1x20}
      - {series: 'kube_deployment_status_replicas_unavailable{namespace="binder",deployment="fencefs-binder"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="FencefsRolloutStuck",namespace="stuck"}', value: 1}
          - {labels: '{alertname="FencefsRolloutStuck",namespace="growing"}', value: 1}
          - {labels: '{alertname="FencefsRolloutStuck",namespace="last-node"}', value: 1}
          - {labels: '{alertname="FencefsRolloutStuck",namespace="binder"}', value: 1}
