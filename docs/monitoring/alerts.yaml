# Alerts for Prometheus. `code` is the one that `sojourn status --json` gives for the same trouble.
groups:
  - name: sojourn
    rules:
      - alert: DomainInDoubt
        expr: max(sojourn_domain_conflicts) > 0 or max(sojourn_domains_older) > 0 or sum(sojourn_domains{state=~"undecided|suspended"}) > 0
        for: 2m
        labels: { severity: page, code: DOMAIN_IN_DOUBT }
        annotations:
          summary: Two hosts claim a VM, a host has an older state of one, or a VM is frozen and no host may run it
          remedy: "`sojourn status` names it, and `sojourn recover NAME` says what to do"
      - alert: DomainCrashed
        expr: sum by (instance) (sojourn_domains{state="crashed"}) > 0
        for: 1m
        labels: { severity: page, code: DOMAIN_CRASHED }
        annotations:
          summary: A guest on {{ $labels.instance }} ended unexpectedly; its disks are whole
          remedy: "`sojourn status` names it, and `sojourn start NAME` boots it"
      - alert: DomainLost
        expr: max(sojourn_domains_lost) > 0
        labels: { severity: page, code: HOST_SILENT }
        annotations:
          summary: A host with VMs is silent or revoked, and no other host has taken them over
          remedy: "`sojourn status` names them, and says whether they restart by themselves"
      - alert: HostSilent
        expr: max(sojourn_members{state="dead"}) > 0 or up{job="sojourn"} == 0
        for: 3m
        labels: { severity: page, code: HOST_SILENT }
        annotations:
          summary: Other hosts believe a host dead, or it does not answer Prometheus
          remedy: "`sojourn members` on another host says which hosts do not hear it"
      - alert: MigrationStuck
        expr: sojourn_migration_connected == 0 or deriv(sojourn_migration_remaining_bytes[10m]) >= 0
        for: 10m
        labels: { severity: ticket, code: MIGRATION_STUCK }
        annotations:
          summary: The migration of {{ $labels.domain }} waits for its link, or gets no nearer to its end
          remedy: "`sojourn cancel NAME` ends it; then `sojourn migrate NAME HOST --slow-writes 80` slows the guest's writes"
      - alert: CopyLate
        expr: sojourn_copy_late == 1
        for: 10m
        labels: { severity: ticket, code: COPY_LATE }
        annotations:
          summary: The replica of {{ $labels.domain }} on {{ $labels.host }} is older than it should be
          remedy: "`sojourn points NAME` says why"
      - alert: ReplicaFailing
        expr: max(sojourn_replicas_late{urgent="true"}) > 0
        for: 2m
        labels: { severity: page, code: COPY_LATE }
        annotations:
          summary: A replica of a VM with failover gets no recovery points, so a failover would lose more and more writes
          remedy: "`sojourn status` on any host names it, and says why"
      - alert: NetworkLinkDown
        expr: sojourn_network_link_up == 0
        for: 2m
        labels: { severity: ticket, code: NETWORK_LINK_DOWN }
        annotations:
          summary: In the network {{ $labels.network }}, {{ $labels.instance }} has no link to {{ $labels.peer }}
          remedy: "`sojourn doctor` on both hosts says why"
      - alert: NetworkCutOff
        expr: sojourn_network_cut_off == 1
        for: 1m
        labels: { severity: page, code: NETWORK_CUT_OFF }
        annotations:
          summary: The VMs on the network {{ $labels.network }} reach only each other
          remedy: "`sojourn network list` shows which tied host or gateway is missing"
      - alert: RestartStuck
        expr: sojourn_restart_lease_seconds == 0 and on (domain, instance) sojourn_restart_ready == 0
        for: 1m
        labels: { severity: page, code: RESTART_STUCK }
        annotations:
          summary: The host of {{ $labels.domain }} gets no lease, so the VM does not run there
          remedy: "`sojourn show NAME` names the voters that do not answer"
      - alert: RestartUnready
        expr: sojourn_restart_ready == 0 or sojourn_restart_voters_silent > 0
        for: 15m
        labels: { severity: ticket, code: RESTART_UNREADY }
        annotations:
          summary: The loss of one more host would stop {{ $labels.domain }}
          remedy: "`sojourn show NAME` says why"
      - alert: DomainRestarted
        expr: sojourn_restart_unacknowledged == 1
        labels: { severity: ticket, code: DOMAIN_RESTARTED }
        annotations:
          summary: "{{ $labels.domain }} has failed over to another host, without its last writes"
          remedy: "`sojourn status` says what was lost, and `sojourn status --acknowledge NAME` ends this"
      - alert: RestartWaits
        expr: max by (domain) (sojourn_restart_waits) == 1
        for: 1m
        labels: { severity: page, code: RESTART_STUCK }
        annotations:
          summary: The host of {{ $labels.domain }} is silent, and no other host may take over
          remedy: "`sojourn show NAME` on a host with a replica says why"
      - alert: RestartNoRoom
        expr: sojourn_restart_memory_lacks_bytes > 0
        for: 15m
        labels: { severity: ticket, code: RESTART_NO_ROOM }
        annotations:
          summary: The host {{ $labels.host }} lacks the memory to boot all VMs that it would take over from {{ $labels.instance }}
          remedy: "`sojourn status` names them; end a guest on that host, or give a VM another replica"
      - alert: CopyNotTried
        expr: sojourn_restart_copy_untried == 1
        for: 1d
        labels: { severity: ticket, code: COPY_NOT_TRIED }
        annotations:
          summary: The VM {{ $labels.domain }} would fail over to its replica on {{ $labels.host }}, which was never tried
          remedy: "`sojourn try NAME --expect TEXT` on that host boots the replica"
      - alert: BackupOld
        expr: sojourn_backup_overdue == 1
        for: 10m
        labels: { severity: page, code: BACKUP_OLD }
        annotations:
          summary: The next backup of {{ $labels.domain }} has not come in the usual time
          remedy: "`sojourn show NAME` names the host that made the last one"
      - alert: BackupFailed
        expr: sojourn_backup_failed == 1
        for: 10m
        labels: { severity: page, code: BACKUP_FAILED }
        annotations:
          summary: The last backup of {{ $labels.domain }} failed
          remedy: "`sojourn show NAME` says why"
      - alert: DiskDiffers
        expr: sojourn_check_conflict == 1
        labels: { severity: page, code: DISK_DIFFERS }
        annotations:
          summary: The live disk of {{ $labels.domain }} is damaged, or has a write that was not tracked
          remedy: "`sojourn status` names the blocks, and says how to put them back"
      - alert: CopyDamaged
        expr: sojourn_check_damaged == 1
        labels: { severity: page, code: COPY_DAMAGED }
        annotations:
          summary: A stored copy of {{ $labels.domain }} on {{ $labels.instance }} is damaged, and could not be mended
          remedy: "`sojourn status` says how to replace it"
      - alert: CopyMended
        expr: sojourn_check_mended == 1
        labels: { severity: ticket, code: COPY_MENDED }
        annotations:
          summary: A stored copy of {{ $labels.domain }} was damaged and is mended; the storage of {{ $labels.instance }} may be failing
          remedy: "Read that host's kernel log; `sojourn check NAME` ends this if it finds nothing new"
      - alert: CopyNotChecked
        # 35 days: raise this if `check.everyMs` is above its default of 30 days.
        expr: time() - sojourn_check_time_seconds{kind!="live"} > 35 * 86400 or sojourn_check_incomplete == 1
        for: 3d
        labels: { severity: ticket, code: COPY_NOT_CHECKED }
        annotations:
          summary: The check of a stored copy of {{ $labels.domain }} on {{ $labels.instance }} is overdue or incomplete
          remedy: "`sojourn check NAME` checks it now, or says why it cannot"
      - alert: CopyMissing
        expr: sojourn_domain_copies == 0
        for: 1d
        labels: { severity: ticket, code: COPY_MISSING }
        annotations:
          summary: The death of one host would lose {{ $labels.domain }}
          remedy: A migration leaves a replica on the host that the VM leaves
