---
gateway_upstream: ""
gateway_broker: ""
gateway_image: ""
gateway_settings: {}
gateway_broker_settings: {}
gateway_metrics: ""
gateway_unit: []
