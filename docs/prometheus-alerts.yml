# Alert rules for Proa's update server. They expect the job name "proa".
# Several nodes report the same machines and rollouts, so the rules take their maximum.
groups:
  - name: proa
    rules:
      - alert: ProaServerDown
        expr: up{job="proa"} == 0 or absent(up{job="proa"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot read the metrics of the update server. Check the server and the token.

      - alert: ProaDatabaseFailing
        expr: proa_database_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its database. See its log."

      - alert: ProaRepositoryFailing
        expr: proa_repository_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot read its repository. See its log."

      - alert: ProaMachinesMissing
        expr: sum by (group) (max by (group, trust) (proa_machines_missing{trust!="pending"})) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Machines of {{ $labels.group }} that no longer check for updates: {{ $value }}. Run `proa machines --missing`."

      - alert: ProaMachinesBehind
        expr: sum by (group) (max by (group, trust) (proa_machines_behind{trust!="pending"})) > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "Machines of {{ $labels.group }} that lack the release of their channel: {{ $value }}. Run `proa why MACHINE`."

      - alert: ProaDiskProblem
        expr: sum by (group) (max by (group, trust) (proa_machines_disk_problem{trust!="pending"})) > 0
        labels: {severity: critical}
        annotations:
          summary: "Machines of {{ $labels.group }} with a degraded mirror or a TPM that does not unlock their disk: {{ $value }}. Run `proa machines --disk-problem`."

      - alert: ProaRolloutStopped
        expr: max by (channel, version) (proa_rollout_state{state="stopped"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "The rollout of {{ $labels.version }} on {{ $labels.channel }} is stopped. Run `proa rollout`."

      - alert: ProaRolloutPaused
        expr: max by (channel, version) (proa_rollout_state{state="paused"}) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The rollout of {{ $labels.version }} on {{ $labels.channel }} is paused. Run `proa rollout`."

      # The server renews these two at half their lifetime, which is a day and a week.
      - alert: ProaOnlineSignatureExpiring
        expr: >-
          min by (role) (proa_signature_expiry_timestamp_seconds{role="timestamp"}) - time() < 8 * 3600
          or min by (role) (proa_signature_expiry_timestamp_seconds{role="snapshot"}) - time() < 2 * 86400
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.role }} signature is not renewed. Check `proa serve --online-keys`, or run `proa repo refresh`."

      - alert: ProaOfflineSignatureExpiring
        expr: min by (role) (proa_signature_expiry_timestamp_seconds{role=~"root|targets"}) - time() < 21 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.role }} signature expires within three weeks. Run `proa repo resign`, for root after `proa keys renew`."

      - alert: ProaSecurityFixHeld
        expr: max by (channel) (proa_autopilot_held_packages{security="true"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "Security fixes that the autopilot of {{ $labels.channel }} holds back: {{ $value }}. Run `proa status --fleet`."

      - alert: ProaAutopilotOverdue
        expr: time() - max by (channel) (proa_autopilot_last_success_timestamp_seconds) >= 3 * 86400
        labels: {severity: critical}
        annotations:
          summary: "The autopilot of {{ $labels.channel }} has not succeeded for three days. Run `proa status --fleet`."
