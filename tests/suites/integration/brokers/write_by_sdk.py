"""Prints messages made by the official CloudEvents SDK as JSON, for the protocol binding named in the argument."""

import json
import sys

from cloudevents.core.bindings import amqp, http, kafka, rabbitmq
from cloudevents.core.v1.event import CloudEvent

binding = {"amqp": amqp, "http": http, "kafka": kafka, "rabbitmq": rabbitmq}[sys.argv[1]]


def parts(message):
    if binding is kafka:
        return {name: value.decode() for name, value in message.headers.items()}, message.value
    if binding is rabbitmq:
        return message.headers | {"content-type": message.content_type}, message.body
    if binding is amqp:
        return message.application_properties | message.properties, message.application_data
    return message.headers, message.body


def write(encode, source, data, **attributes):
    attributes = {"id": "A234-1234-1234", "source": source, "type": "com.example:reading/v1"} | attributes
    headers, body = parts(encode(CloudEvent(attributes, data)))
    return {"headers": {name: value for name, value in headers.items() if value}, "body": list(body)}


messages = []
for mode, encode in [("binary", binding.to_binary_event), ("structured", binding.to_structured_event)]:
    messages += [
        write(encode, "/both", {"value": 1}),
        write(encode, f"/{mode}/json", {"value": 2}, subject="ä 100%", datacontenttype="application/json"),
        write(encode, f"/{mode}/empty", None),
        write(encode, f"/{mode}/text", "12", datacontenttype="text/plain"),
        write(encode, f"/{mode}/bytes", b"\xff\0", datacontenttype="application/octet-stream"),
        write(encode, f"/{mode}/unhandled", {}, type="com.example.other"),
    ]
messages.append(write(binding.to_binary_event, "/malformed", b"{\xff", datacontenttype="application/json"))
json.dump(messages, sys.stdout)
