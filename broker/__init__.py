"""The embedded MQTT broker, and configuration generators for Mosquitto and RabbitMQ."""
