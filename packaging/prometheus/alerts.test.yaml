# For `promtool test rules`. Of the instances, `upgraded` and `old-kernel` must raise no alert.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'fencefs_disk_up{instance="dead"}', values: 0x20}
      - {series: 'fencefs_disk_failures_total{instance="dead"}', values: 0 1x19}
      - {series: 'fencefs_disk_errors_total{instance="dead",errno="EIO"}', values: 0+9x20}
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
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FencefsDiskFailed",instance="dead"}', value: 1}
          - {labels: '{alertname="FencefsDiskErrors",instance="flaky"}', value: 1}
          - {labels: '{alertname="FencefsDiskHangs",instance="hung"}', value: 1}
          - {labels: '{alertname="FencefsRestarted",instance="crashed"}', value: 1}
          - {labels: '{alertname="FencefsNoPassthrough",instance="not-root"}', value: 1}
