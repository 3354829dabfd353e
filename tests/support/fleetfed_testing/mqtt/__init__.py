"""A complete MQTT packet codec, for clients that probe brokers and generate load."""
