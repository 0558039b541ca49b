"""Validates webhook requests against an AsyncAPI document, and prints the violations of each event as JSON.

Usage: validate_events.py DOCUMENT REQUESTS
"""

import json
import sys
from pathlib import Path

from cloudevents.core.bindings import http
from jsonschema import Draft7Validator

document, requests = (json.loads(Path(path).read_bytes()) for path in sys.argv[1:])


def violations(message, part, value):
    # The document is the root schema, so that its references resolve.
    validator = Draft7Validator({**document, "$ref": f"#/components/messages/{message}/{part}"})
    return [f"{error.json_path}: {error.validator}" for error in validator.iter_errors(value)]


def validate(headers, body):
    event = http.from_http_event(http.HTTPMessage(headers, body.encode()))
    messages = [name for name in document["components"]["messages"] if not violations(name, "headers", headers)]
    if len(messages) != 1:
        return event.get_id(), [f"{len(messages)} matching messages"]
    return event.get_id(), violations(messages[0], "payload", event.get_data())


json.dump(dict(validate(**request) for request in requests), sys.stdout)
