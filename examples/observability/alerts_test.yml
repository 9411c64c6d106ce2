# Run with: promtool test rules alerts_test.yml
# In each test, the job "bad" is just above the threshold and the job "good" just below.
rule_files: [alerts.yml]
evaluation_interval: 30s
tests:
  - name: slow acquire
    interval: 30s
    input_series:
      - {series: 'reqlock_wait_seconds_bucket{job="bad", route="/pay", le="0.5"}', values: 0+989x10}
      - {series: 'reqlock_wait_seconds_bucket{job="bad", route="/pay", le="1"}', values: 0+1000x10}
      - {series: 'reqlock_wait_seconds_bucket{job="bad", route="/pay", le="+Inf"}', values: 0+1000x10}
      - {series: 'reqlock_wait_seconds_bucket{job="good", route="/pay", le="0.5"}', values: 0+991x10}
      - {series: 'reqlock_wait_seconds_bucket{job="good", route="/pay", le="1"}', values: 0+1000x10}
      - {series: 'reqlock_wait_seconds_bucket{job="good", route="/pay", le="+Inf"}', values: 0+1000x10}
    promql_expr_test:
      - expr: &firing count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="ReqlockSlowAcquire", job="bad"}', value: 1}

  - name: contention, which does not include quota rejections
    interval: 30s
    input_series:
      - {series: 'reqlock_requests_total{job="bad", route="/pay", outcome="served"}', values: 0+69x10}
      - {series: 'reqlock_requests_total{job="bad", route="/pay", outcome="busy"}', values: 0+21x10}
      - {series: 'reqlock_requests_total{job="bad", route="/pay", outcome="queue_full"}', values: 0+10x10}
      - {series: 'reqlock_requests_total{job="good", route="/pay", outcome="busy"}', values: 0+29x10}
      - {series: 'reqlock_requests_total{job="good", route="/pay", outcome="rate_limit_exceeded"}', values: 0+71x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="ReqlockHighContention", job="bad"}', value: 1}

  - name: expired leases across pods, and lost leases without notifications
    interval: 30s
    input_series:
      - {series: 'reqlock_leases_expired_total{job="bad", instance="a"}', values: 0+3x10}
      - {series: 'reqlock_leases_expired_total{job="bad", instance="b"}', values: 0+3x10}
      - {series: 'reqlock_leases_lost_total{job="no-notifications"}', values: 0+6x10}
      - {series: 'reqlock_leases_expired_total{job="good"}', values: 0+5x10}
      - {series: 'reqlock_leases_lost_total{job="good"}', values: 0+5x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="ReqlockLeasesExpiring", job="bad"}', value: 1}
          - {labels: '{alertname="ReqlockLeasesExpiring", job="no-notifications"}', value: 1}

  - name: an outage, but not a short failover
    interval: 30s
    input_series:
      - {series: 'reqlock_backends_down{job="bad"}', values: 0 1 1 1}
      - {series: 'reqlock_backends_down{job="good"}', values: 0 0 1 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 90s
        exp_samples:
          - {labels: '{alertname="ReqlockBackendDown", job="bad"}', value: 1}

  - name: a degraded feature, including its first case, but not old cases
    interval: 1m
    input_series:
      - {series: 'reqlock_degraded_total{job="bad", feature="guard", cause="body_consumed"}', values: 1x14 2}
      - {series: 'reqlock_degraded_total{job="first", feature="guard", cause="body_consumed"}', values: _x14 1 1}
      - {series: 'reqlock_degraded_total{job="good", feature="guard", cause="body_consumed"}', values: 7x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="ReqlockFeatureDegraded", job="bad"}', value: 1}
          - {labels: '{alertname="ReqlockFeatureDegraded", job="first"}', value: 1}
