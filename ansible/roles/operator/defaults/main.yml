---
operator_directory: "~/.config/fleetfed"
operator_init_arguments: []
operator_broker: {}
