//! The MQTT bridge, the Kafka sink and source, and the webhook sink.
