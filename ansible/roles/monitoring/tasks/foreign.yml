---
# A file may be replaced if it is missing, as Debian installed it, or still has the checksum that this role wrote into it.
- name: Look for configuration files that someone else wrote
  vars:
    monitoring_files: >-
      {{ ['/etc/default/prometheus-node-exporter']
         + (['/etc/prometheus/prometheus.yml', '/etc/default/prometheus'] if monitoring_prometheus | bool else []) }}
  ansible.builtin.shell: # noqa: risky-shell-pipe
    cmd: |
      packaged=$(dpkg-query --show --showformat '${Conffiles}\n' prometheus prometheus-node-exporter 2>/dev/null)
      for file in {{ monitoring_files | join(' ') }}; do
          [ -e $file ] || continue
          echo "$packaged" | grep -qF " $file $(md5sum < $file | cut -c -32)" && continue
          head -n 1 $file | grep -qF "$(tail -n +2 $file | sha256sum | cut -c -64)" && continue
          echo $file
      done
  register: monitoring_foreign
  changed_when: false
  check_mode: false

- name: Stop at such a file
  ansible.builtin.assert:
    that: monitoring_foreign.stdout == ''
    fail_msg: >-
      Someone else wrote or changed {{ monitoring_foreign.stdout.split() | join(' and ') }} on {{ inventory_hostname }}, so this role
      changes nothing there. To keep your own Prometheus, leave the host out with --limit or take it out of the group monitoring, and
      follow docs/how-to/monitoring.md. To let the role write these files, move them away.
    quiet: true
