"""The MQTT client library that all roles share. No other package touches its internals."""
