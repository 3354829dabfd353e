"""Keep the device's MQTT session, and publish its presence and its answers."""
