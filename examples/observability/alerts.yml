# These rules need a scrape interval of at most 30 seconds.
groups:
  - name: reqlock
    rules:
      - alert: ReqlockSlowAcquire
        expr: histogram_quantile(0.99, sum by (job, route, le) (rate(reqlock_wait_seconds_bucket[5m]))) > 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The P99 wait for a lock on {{ $labels.route }} is {{ $value | humanizeDuration }}."
          runbook_url: https://github.com/reqlock/reqlock/blob/main/docs/operation/metrics.md#reqlockslowacquire

      - alert: ReqlockHighContention
        expr: |
          sum by (job, route) (rate(reqlock_requests_total{outcome=~"busy|queue_full"}[5m]))
            / sum by (job, route) (rate(reqlock_requests_total[5m])) > 0.3
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests on {{ $labels.route }} are rejected because their key is held."
          runbook_url: https://github.com/reqlock/reqlock/blob/main/docs/operation/metrics.md#reqlockhighcontention

      # One lease can be both expired and lost, so the counters are not added.
      - alert: ReqlockLeasesExpiring
        expr: |
          sum by (job) (increase(reqlock_leases_expired_total[1m])) > 10
            or sum by (job) (increase(reqlock_leases_lost_total[1m])) > 10
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | printf "%.0f" }} leases ended without a release in the last minute.'
          runbook_url: https://github.com/reqlock/reqlock/blob/main/docs/operation/metrics.md#reqlockleasesexpiring

      - alert: ReqlockBackendDown
        expr: count by (job) (reqlock_backends_down > 0)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A lock server is unavailable to {{ $value }} of the pods."
          runbook_url: https://github.com/reqlock/reqlock/blob/main/docs/operation/metrics.md#reqlockbackenddown

      # A series starts with its first case, which increase() does not count.
      - alert: ReqlockFeatureDegraded
        expr: |
          count by (job, feature, cause) (
            increase(reqlock_degraded_total[10m]) > 0
              or (reqlock_degraded_total unless last_over_time(reqlock_degraded_total[1h] offset 10m))
          )
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.feature }} did not work for some requests because of {{ $labels.cause }}."
          runbook_url: https://github.com/reqlock/reqlock/blob/main/docs/operation/metrics.md#reqlockfeaturedegraded
