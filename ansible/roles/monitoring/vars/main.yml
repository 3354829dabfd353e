---
monitoring_node_arguments: |
  ARGS="--web.listen-address={{ monitoring_node_listen }}"
monitoring_arguments: |
  ARGS="--web.listen-address={{ monitoring_listen }} --storage.tsdb.retention.time={{ monitoring_retention }}"
