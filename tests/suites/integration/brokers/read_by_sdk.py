"""Parses a message from stdin with the official CloudEvents SDK and prints its attributes and data as JSON."""

import json
import sys

from cloudevents.core.bindings import http, kafka, rabbitmq

message = json.load(sys.stdin)
headers, body = message["headers"], message["body"].encode()
match message["binding"]:
    case "http":
        event = http.from_http_event(http.HTTPMessage(headers, body))
    case "kafka":
        headers = {name: value.encode() for name, value in headers.items()}
        event = kafka.from_kafka_event(kafka.KafkaMessage(headers, message["key"], body))
    case "rabbitmq":
        event = rabbitmq.from_rabbitmq_event(rabbitmq.RabbitMQMessage(headers, headers["content-type"], body))
attributes = {name: str(value) for name, value in event.get_attributes().items()}
json.dump({"attributes": attributes, "data": event.get_data()}, sys.stdout)
